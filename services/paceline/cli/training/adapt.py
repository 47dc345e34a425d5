"""``paceline adapt``."""

from paceline.cli.common.delegate import delegating_command

command = delegating_command(
    "adapt", "paceline.training.learner.offline", "Fine-tune a draft model on a target's answers.", extra="all"
)

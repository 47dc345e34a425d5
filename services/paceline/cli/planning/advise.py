"""``paceline advise``."""

from paceline.cli.common.delegate import delegating_command

command = delegating_command(
    "advise", "paceline.evaluation.advisor", "Find what speculation gains on your prompts.", extra="all"
)

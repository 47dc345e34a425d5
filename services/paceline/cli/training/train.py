"""``paceline train``."""

from paceline.cli.common.delegate import delegating_command

command = delegating_command("train", "paceline.training", "Train a drafter on a target cache.")

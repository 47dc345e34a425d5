"""``paceline drafter``."""

from paceline.cli.common.delegate import delegating_command

command = delegating_command("drafter", "paceline.drafters.hidden", "Export and import trained drafters.")

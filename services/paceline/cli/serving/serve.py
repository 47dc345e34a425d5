"""``paceline serve``, which is ``paceline up`` under the name that other servers use."""

from paceline.cli.serving.up import command

__all__ = ["command"]

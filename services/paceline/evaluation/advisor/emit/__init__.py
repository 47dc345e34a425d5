"""Writes a recommendation as the settings of a serving system."""

from paceline.evaluation.advisor.emit.systems import SYSTEMS, Emitted, emit
from paceline.evaluation.advisor.emit.up import up_command

__all__ = ["SYSTEMS", "Emitted", "emit", "up_command"]

"""Timeouts and defaults of the rounds state machine."""

from dataclasses import dataclass

from paceline.common.types.table_sizes import AFFINITY_PREFIXES
from paceline.speculation.controller import Mode
from paceline.speculation.processors import AheadMode


@dataclass(frozen=True, slots=True)
class RoundPolicy:
    draft_deadline_s: float | None = None  # None derives it from measured step times
    heartbeat_timeout_s: float = 5.0  # a verifier that is silent for this long becomes suspect
    open_timeout_s: float = 10.0
    grace_s: float = 4.0  # how long a running request waits while no verifier of its model is up
    retry_max_s: float = 2.0
    default_draft_tokens: int = 8
    credit: int = 128  # rounds that a verifier may run ahead of the router; 1 makes it wait for every task
    cohorts: int = 1  # or 2, per verifier
    affinity: bool = True  # prefer verifiers that probably have the prompt's prefix cached
    affinity_prefixes: int = AFFINITY_PREFIXES
    draft_ahead: AheadMode = "auto"
    max_lookup_tokens: int = 0  # if greater than ``default_draft_tokens``, the limit for confident lookups
    modes: tuple[Mode, ...] = tuple(Mode)  # that the router chooses from; benchmarks fix one

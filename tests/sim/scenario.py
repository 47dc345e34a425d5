"""Simulation scenarios and the request outcomes that clients observe."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from paceline.common.types.errors import Overloaded, PacelineError, Unavailable
from paceline.common.types.messages import MAX_CREDIT
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.requests import Committed, Completed, Event
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.sessions.session import SessionSpec

from tests.sim.network import NetworkConditions
from tests.sim.workers import StepCost

RELIABLE_NETWORK = NetworkConditions()
DEFAULT_STEP_COST = StepCost()
ANY_SPECULATION = (
    SpeculationParams(),
    SpeculationParams(drafter="ngram"),
    SpeculationParams(drafter="model"),
    *(SpeculationParams(SpeculationMode.FIXED, k) for k in range(1, 9)),
    SpeculationParams(SpeculationMode.OFF),
)


@dataclass(frozen=True, slots=True)
class Scenario:
    """The parameters of a simulated run. Faults occur at random times within ``fault_window_s``."""

    verifiers: int = 2
    drafts: int = 2
    sessions: int = 6
    arrivals_s: float = 0.1
    startup_s: float = 0.0  # workers come up one by one within this time
    idle_s: float = 0.0  # then the cluster is idle for this long, except for one request halfway through
    network: NetworkConditions = RELIABLE_NETWORK
    verifier_faults: int = 0  # crashes and broken streams
    draft_faults: int = 0
    drains: int = 0  # number of times a worker drains and is replaced
    registry_updates: int = 0  # number of registry updates to a random subset; the final one lists all workers
    verifier_max_sessions: int = 64
    max_credits: tuple[int, ...] = (MAX_CREDIT,)  # by verifier, repeating
    guardrail_changes: int = 0  # number of times a guardrail sets another K
    cost: StepCost = DEFAULT_STEP_COST
    kv_tokens: int = 65536  # KV cache capacity of each verifier
    step_failure_rate: float = 0.0  # fraction of verify steps that fail and lose their sessions
    features: bool = False  # whether the default drafter reads context features
    feature_verifiers: int = 64  # number of verifiers that store context features
    feature_break_rate: float = 0.0  # probability per message that a feature stream breaks
    feature_capacity: int = 10_000  # positions that the feature drafter can store
    poisoned: int = 0  # number of sessions that make every step and draft batch fail from some position on
    session_losses: int = 0  # number of times a worker silently loses all its sessions
    draft_quality: float = 0.8
    draft_run_s: tuple[float, float] = (0.0005, 0.004)  # range of a draft batch's duration
    output: tuple[int, int] = (1, 50)  # half-open range of a request's max_tokens
    full_length: bool = False  # whether every output runs to its max_tokens
    speculation: tuple[SpeculationParams, ...] = ANY_SPECULATION  # each request picks one at random
    slow_draft_rate: float = 0.0  # fraction of draft batches that take far longer than the deadline
    cancel_rate: float = 0.0  # fraction of requests that the client cancels
    slow_client_rate: float = 0.0  # fraction of clients that keep falling behind
    predict: Callable[[SessionSpec], tuple[int, ...]] = lambda _: ()  # gives a request's prediction
    fault_window_s: float = 1.0
    outage_max_s: float = 1.5  # longest downtime of a crashed worker
    policy: RoundPolicy = field(
        default_factory=lambda: RoundPolicy(
            draft_deadline_s=0.05,
            heartbeat_timeout_s=0.5,
            open_timeout_s=0.3,
            grace_s=8.0,
            retry_max_s=0.5,
            default_draft_tokens=4,
        )
    )

    @property
    def busy_at(self) -> float:
        """The time at which the load and the faults begin."""
        return self.startup_s + self.idle_s


@dataclass(slots=True)
class Outcome:
    """The events and result of one request, as its client observed them."""

    spec: SessionSpec
    events: list[Event] = field(default_factory=list)
    event_times: list[float] = field(default_factory=list)  # parallel to events
    submitted_at: float = 0.0
    error: PacelineError | None = None
    error_at: float = 0.0
    cancelled: bool = False
    unread_rounds: int | None = None  # committed since the client fell behind; None while it keeps up

    @property
    def refused(self) -> bool:
        """Whether the request was rejected at admission, because no verifier was up or all were full or draining."""
        no_verifier = isinstance(self.error, Unavailable) and self.error_at == self.submitted_at
        draining = isinstance(self.error, Unavailable) and str(self.error) == "the verifier is draining"
        return not self.events and (no_verifier or draining or isinstance(self.error, Overloaded))

    @property
    def commits(self) -> list[Committed]:
        return [event for event in self.events if isinstance(event, Committed)]

    @property
    def tokens(self) -> tuple[int, ...]:
        return tuple(token for event in self.commits for token in event.verdict.tokens)

    @property
    def text(self) -> str:
        return "".join(event.verdict.text for event in self.commits)

    @property
    def ended(self) -> bool:
        return (
            self.error is not None or self.cancelled or (bool(self.events) and isinstance(self.events[-1], Completed))
        )

    @property
    def longest_stall_s(self) -> float:
        """The longest gap between events, counted from submission."""
        event_times = [self.submitted_at, *self.event_times]
        return max(later - earlier for earlier, later in pairwise(event_times))


# Drafts take longer than a step, so waiting for them rarely pays.
_SLOW_DRAFTS = Scenario(
    sessions=4,
    output=(40, 100),
    speculation=(SpeculationParams(), SpeculationParams(drafter="model")),
    draft_run_s=(0.004, 0.009),
    policy=replace(Scenario().policy, default_draft_tokens=8, draft_ahead="never"),
)
# Drafts are much faster than a step, so most rounds find a tree.
TREES = Scenario(
    sessions=4,
    output=(40, 100),
    speculation=(SpeculationParams(), SpeculationParams(drafter="model"), SpeculationParams(max_draft_tokens=2)),
    cost=StepCost(0.012, 0.0001),
    draft_run_s=(0.003, 0.006),
    fault_window_s=0.5,
    outage_max_s=0.2,
)
FAULTY_TREES = replace(
    TREES,
    network=NetworkConditions(reorder=0.2, drop=0.02, duplicate=0.1),
    verifier_faults=2,
    draft_faults=2,
    drains=2,
    session_losses=2,
    cancel_rate=0.1,
)
SCENARIOS: Sequence[Scenario] = (
    Scenario(),
    Scenario(verifiers=1, draft_faults=4, slow_draft_rate=0.1),
    Scenario(verifier_faults=4, session_losses=3),
    Scenario(network=NetworkConditions(delay_max_s=0.02, reorder=0.2, duplicate=0.3)),
    Scenario(
        network=NetworkConditions(drop=0.03, duplicate=0.1, call_loss=0.05), slow_draft_rate=0.05, cancel_rate=0.2
    ),
    Scenario(
        verifiers=3,
        sessions=10,
        network=NetworkConditions(delay_max_s=0.01, reorder=0.2, drop=0.02, duplicate=0.1, call_loss=0.03),
        verifier_faults=4,
        draft_faults=4,
        session_losses=4,
        slow_draft_rate=0.1,
        cancel_rate=0.1,
    ),
    Scenario(drafts=0, verifier_faults=2),
    Scenario(verifiers=1, verifier_faults=2, draft_faults=2),
    Scenario(verifiers=1, drafts=1, session_losses=12, step_failure_rate=0.05, fault_window_s=0.4),
    Scenario(
        features=True,
        feature_break_rate=0.02,
        feature_capacity=260,
        draft_faults=3,
        verifier_faults=2,
        session_losses=2,
    ),
    Scenario(kv_tokens=512, sessions=12, output=(50, 250), verifier_faults=1, features=True, cancel_rate=0.1),
    Scenario(verifiers=3, sessions=10, drains=6, verifier_max_sessions=5, verifier_faults=1, draft_faults=1),
    Scenario(
        verifiers=3,
        sessions=10,
        registry_updates=12,
        drains=3,
        verifier_faults=3,
        draft_faults=2,
        fault_window_s=0.4,
    ),
    Scenario(verifiers=3, sessions=10, startup_s=30, idle_s=60, drains=2, verifier_faults=2, draft_faults=1),
    _SLOW_DRAFTS,
    replace(_SLOW_DRAFTS, verifier_faults=2, draft_faults=2, drains=2, session_losses=2, step_failure_rate=0.01),
    replace(TREES, guardrail_changes=6),
    replace(TREES, kv_tokens=384, sessions=8, drains=2, step_failure_rate=0.01, slow_draft_rate=0.02),
    FAULTY_TREES,
)


def scenario_for_seed(seed: int) -> Scenario:
    """Return a seed's scenario, from fault-free to many kinds of fault at once, with random credits and clients."""
    scenario, rng = SCENARIOS[seed % len(SCENARIOS)], random.Random(f"credit {seed}")
    without_fixed_k = tuple(params for params in scenario.speculation if params.mode is not SpeculationMode.FIXED)
    return replace(
        scenario,
        policy=replace(scenario.policy, credit=rng.choice((1, 2, 3, 8, 16, 64, 64))),
        max_credits=tuple(rng.choice((1, 2, 5, *[MAX_CREDIT] * 4)) for _ in range(scenario.verifiers)),
        slow_client_rate=rng.choice((0.0, 0.4)),
        speculation=rng.choice((scenario.speculation, without_fixed_k)),  # a fixed K mostly means lockstep
        guardrail_changes=scenario.guardrail_changes or rng.choice((0, 0, 4)),
    )

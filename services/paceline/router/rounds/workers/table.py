"""The router's table of workers, and load balancing of sessions across those that are up and not draining."""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from cachetools import FIFOCache

from paceline.common.runtime.rpc.breaker import Breaker, BreakerState
from paceline.common.types.capabilities import IMAGES, NATIVE
from paceline.common.types.errors import NotFound, quoted
from paceline.common.types.messages import HEAD, NGRAM, StepReport
from paceline.common.types.requests import Model, Resume
from paceline.common.types.workers import (
    AUTO,
    FALLBACK,
    CacheTier,
    CacheUsage,
    DrafterInfo,
    DraftInfo,
    Side,
    UnusedDrafter,
    VerifierInfo,
)
from paceline.router.placement.load import Prefill, VerifierLoad
from paceline.router.rounds.workers.cohorts import DEADLINE_SLACK_S
from paceline.router.rounds.workers.membership import Membership
from paceline.speculation.cost import CostCurve
from paceline.speculation.processors import may_draft_ahead
from paceline.speculation.steering import ALL_LOOKUPS

MAX_DEPARTED_MODELS = 64
MAX_NUMERICS_CLASSES = 1024
NO_OPTIONS: Mapping[str, object] = {}

Accepts = Callable[[VerifierInfo], bool]


def _accept_any(_: VerifierInfo) -> bool:
    return True


@dataclass(slots=True)
class _KnownWorker[InfoT: (VerifierInfo, DraftInfo)]:
    """The router's view of a worker. Times are seconds on the caller's clock."""

    address: str
    info: InfoT
    router_id: str  # identifies the current connection
    up: bool = True
    draining: bool = False
    sessions: set[str] = field(default_factory=set)  # open or being opened

    @property
    def serving(self) -> bool:
        return self.up and not self.draining

    @property
    def has_capacity(self) -> bool:
        return not self.info.max_sessions or len(self.sessions) < self.info.max_sessions

    def mark_draining(self) -> None:
        self.draining = True

    def mark_down(self) -> frozenset[str]:
        """Remove and return its sessions."""
        self.up = False
        lost = frozenset(self.sessions)
        self.sessions.clear()
        return lost


@dataclass(slots=True)
class KnownVerifier(_KnownWorker[VerifierInfo]):
    last_seen_at: float = -math.inf  # time of its last message of any kind
    last_heartbeat_at: float = -math.inf
    last_step_at: float = -math.inf  # when it last reported a step that computed tokens
    step: StepReport = field(default_factory=StepReport)  # its latest report
    kv_held: int = 0  # KV cache tokens in use at the last heartbeat
    cache_tiers: tuple[CacheTier, ...] = ()
    cache_usage: CacheUsage | None = None
    load: VerifierLoad = field(init=False)

    side = Side.VERIFIER

    def __post_init__(self) -> None:
        is_native = self.info.capabilities.engine == NATIVE
        self.load = VerifierLoad(self.address, self.sessions, CostCurve(self.info.cost_curve), interleaves=is_native)

    @property
    def shared_cache_saving(self) -> float:
        """The share of a prefill's time that it saves by loading another verifier's prefix."""
        if not any(tier.name == "redis" and not tier.trouble for tier in self.cache_tiers):
            return 0.0
        return 1 - (self.cache_usage.redis_read_cost if self.cache_usage else 0.0)

    def record_cache_tiers(self, tiers: tuple[CacheTier, ...]) -> None:
        self.cache_tiers = tiers

    @property
    def kv_usage(self) -> float:
        return self.kv_held / self.info.kv_tokens if self.info.kv_tokens else 0.0

    def is_silent(self, now: float, timeout_s: float) -> bool:
        return now >= self.last_seen_at + timeout_s

    def record_heartbeat(self, kv_held: int, now: float) -> None:
        self.last_seen_at = now
        self.last_heartbeat_at = now
        self.kv_held = kv_held

    def record_step(self, step: StepReport, now: float) -> None:
        self.last_seen_at = now
        self.step = step
        if step.tokens:
            self.last_step_at = now


@dataclass(slots=True, kw_only=True)
class KnownDraftWorker(_KnownWorker[DraftInfo]):
    breaker: Breaker

    side = Side.DRAFT

    def replace_versions(self, versions: tuple[DrafterInfo, ...]) -> set[DrafterInfo]:
        """Return those that were unloaded."""
        unloaded = set(self.info.versions) - set(versions)
        self.info = replace(self.info, versions=versions)
        return unloaded


def least_loaded(verifiers: Iterable[KnownVerifier], prefill: Prefill, now: float) -> KnownVerifier | None:
    def preference(verifier: KnownVerifier) -> tuple[float, float]:
        cost = verifier.load.cost(prefill, now)
        return cost / (verifier.info.max_sessions or 1_000_000), cost

    return min(verifiers, key=preference, default=None)


class Workers:
    """All known workers, by address.

    Args:
        draft_deadline_s: the fixed draft deadline, if any. A circuit breaker first opens for twice this long.
        breaker_max_s: the longest that a circuit breaker stays open.
    """

    def __init__(self, *, draft_deadline_s: float | None, breaker_max_s: float) -> None:
        self.verifiers: dict[str, KnownVerifier] = {}
        self.draft_workers: dict[str, KnownDraftWorker] = {}
        self.membership = Membership()
        self._departed: FIFOCache[str, KnownVerifier] = FIFOCache(MAX_DEPARTED_MODELS)  # the last one, by model
        self._model_digests: FIFOCache[str, str] = FIFOCache(MAX_NUMERICS_CLASSES)  # by numerics class
        self._draft_deadline_s = draft_deadline_s or DEADLINE_SLACK_S
        self._breaker_max_s = breaker_max_s
        self._shared: dict[tuple[str, str], bool] = {}  # caches ``share_processor`` until the workers change

    @property
    def last_step_at(self) -> float:
        """When any verifier last reported a step."""
        return max((verifier.last_step_at for verifier in self.verifiers.values()), default=-math.inf)

    def verifier_up(self, address: str, info: VerifierInfo, router_id: str, now: float) -> None:
        """Register a connected verifier. ``router_id`` identifies the connection."""
        self.verifiers[address] = KnownVerifier(address, info, router_id, last_seen_at=now)
        self._shared.clear()
        self._model_digests[info.numerics_class] = info.model_digest

    def resumed_model_digest(self, resume: Resume | None) -> str:
        """Return the digest of the model that began an output, or an empty string if it is not known."""
        return "" if resume is None else resume.model_digest or self._model_digests.get(resume.numerics_class, "")

    def draft_worker_up(self, address: str, info: DraftInfo, router_id: str) -> None:
        """Register a connected draft worker. Its circuit breaker survives reconnects."""
        known, deadline_s = self.draft_workers.get(address), self._draft_deadline_s
        breaker = (
            known.breaker
            if known
            else Breaker(probe_timeout_s=deadline_s, first_pause_s=2 * deadline_s, max_pause_s=self._breaker_max_s)
        )
        self.draft_workers[address] = KnownDraftWorker(address, info, router_id, breaker=breaker)
        self._shared.clear()

    def by_side(self, side: Side) -> dict[str, KnownVerifier] | dict[str, KnownDraftWorker]:
        return self.verifiers if side is Side.VERIFIER else self.draft_workers

    def down(self, side: Side, address: str, now: float) -> frozenset[str]:
        """Mark a worker as down, and remove and return its sessions."""
        worker = self.by_side(side).get(address)
        if worker is None or not worker.up:
            return frozenset()
        self._shared.clear()
        if isinstance(worker, KnownDraftWorker) and not worker.draining:
            worker.breaker.trip(now)
        return worker.mark_down()

    def forget(self, side: Side, address: str) -> None:
        """Remove a worker for good. Its model stays known, so that clients retry instead of getting ``NotFound``."""
        worker = self.by_side(side).pop(address, None)
        if isinstance(worker, KnownVerifier):
            self._departed[worker.info.model_id] = worker

    def num_up(self, side: Side) -> int:
        return sum(worker.up for worker in self.by_side(side).values())

    def share_processor(self, verifier: str, draft: str) -> bool:
        """Return whether a verifier and a draft model are known to compete for CPU cores or a GPU."""
        shared = self._shared.get((verifier, draft))
        if shared is None:
            everyone = (worker.info.resources for side in Side for worker in self.by_side(side).values() if worker.up)
            pair = self.verifiers[verifier].info.resources, self.draft_workers[draft].info.resources
            shared = None not in pair and not may_draft_ahead("auto", *pair, everyone)
            self._shared[verifier, draft] = shared
        return shared

    # Load balancing ---------------------------------------------------------------------------------------------------

    def available_verifiers(
        self,
        model_id: str,
        numerics_class: str,
        max_seq_len: int,
        *,
        options: Collection[str] = (),
        accepts: Accepts = _accept_any,
        exclude: Collection[str] = (),
        suspect_since: float = -math.inf,
    ) -> list[KnownVerifier]:
        """Return the healthiest of the verifiers that have capacity for a session.

        Args:
            numerics_class: the class to stay in while any verifier of it is serving; empty accepts any.
            max_seq_len: the length that the session may grow to.
            options: the session's options that not every engine supports.
            accepts: whether a verifier has the session's weights and tokenizer.
            exclude: addresses of verifiers that refused or failed the session.
            suspect_since: verifiers not heard from after this time are a last resort.
        """
        serving = self.serving(model_id, max_seq_len, options, accepts)
        available = [verifier for verifier in serving if verifier.has_capacity and verifier.address not in exclude]
        same_class = [verifier for verifier in available if numerics_class in {"", verifier.info.numerics_class}]
        if not same_class and any(verifier.info.numerics_class == numerics_class for verifier in serving):
            return []  # wait for capacity in this class: switching classes would change the output

        def trouble(verifier: KnownVerifier) -> tuple[bool, bool]:
            return verifier.last_seen_at <= suspect_since, verifier.address in self.membership.cordoned

        least = min(map(trouble, same_class or available), default=None)
        return [verifier for verifier in same_class or available if trouble(verifier) == least]

    def select_drafter(
        self,
        verifier: VerifierInfo,
        drafter_name: str,
        deprioritised: Collection[str] = (),
        *,
        probe_at: float | None = None,
    ) -> tuple[KnownDraftWorker, DrafterInfo] | None:
        """Pick a draft worker and drafter that fit the verifier. ``deprioritised`` models are a last resort.

        So are workers that have failed. But only a session's draft request can close a circuit breaker, so such a
        worker gets one session after its pause. ``probe_at`` is the current time, if this session may be that one.
        """
        available = [
            (worker, drafter)
            for worker in self.draft_workers.values()
            if worker.serving
            and worker.has_capacity
            and (drafter := worker.info.drafter_for(drafter_name, verifier)) is not None
        ]

        def preference(pair: tuple[KnownDraftWorker, DrafterInfo]) -> tuple[int, ...]:
            worker, cordoned = pair[0], pair[0].address in self.membership.cordoned
            failed = not worker.breaker.closed
            may_probe = probe_at is not None and not worker.sessions and worker.breaker.is_pause_over(probe_at)
            return failed and not may_probe, pair[1].model_id in deprioritised, cordoned, len(worker.sessions), failed

        return min(available, key=preference, default=None)

    def has_other_draft_worker(self, exclude: str, verifier: VerifierInfo, drafter_name: str) -> bool:
        """Return whether another draft worker with a closed circuit breaker could take over from ``exclude``."""
        return any(
            worker.serving
            and worker.has_capacity
            and worker.address != exclude
            and worker.breaker.state is BreakerState.CLOSED
            and worker.info.drafter_for(drafter_name, verifier) is not None
            for worker in self.draft_workers.values()
        )

    def serves(self, model_id: str, options: Collection[str]) -> bool:
        """Return whether any verifier of the model that supports the options is up and not draining."""
        return bool(self.serving(model_id, options=options))

    def takes_images(self, model_id: str) -> bool:
        return bool(self._known(model_id, [IMAGES]))

    def serving(
        self, model_id: str, max_seq_len: int = 0, options: Collection[str] = (), accepts: Accepts = _accept_any
    ) -> list[KnownVerifier]:
        return [
            verifier
            for verifier in self._known(model_id, options)
            if verifier.serving and max_seq_len <= verifier.info.context_length and accepts(verifier.info)
        ]

    def _known(self, model_id: str, options: Collection[str] = ()) -> list[KnownVerifier]:
        """Return the model's verifiers that support the options, including those that are down but still members."""
        return [
            verifier
            for verifier in self.verifiers.values()
            if verifier.info.model_id == model_id and verifier.info.supports(options)
        ]

    # Models -----------------------------------------------------------------------------------------------------

    def models(self) -> list[Model]:
        """List the known models, each as described by its serving verifier with the longest context."""
        return list(map(self._model, self._model_ids()))

    def context_lengths(self) -> list[int]:
        """Return each model's context length. Every request needs them, and ``models`` costs much more."""
        return [self._best_verifier(name).info.context_length for name in self._model_ids()]

    def _model_ids(self) -> list[str]:
        return list(dict.fromkeys(verifier.info.model_id for verifier in self.verifiers.values()) or self._departed)

    def knows(self, model_id: str) -> bool:
        """Return whether the model has, or has had, a verifier."""
        return bool(self._known(model_id)) or model_id in self._departed

    def resolve(self, name: str, options: Mapping[str, object] = NO_OPTIONS, model_digest: str = "") -> VerifierInfo:
        """Look up a model by name, as a verifier that supports the options describes it.

        An empty name selects the only model. A verifier with ``model_digest`` is preferred.

        Raises:
            NotFound: the name is unknown, or it is empty and there is not exactly one model.
            Unsupported: none of the model's verifiers, up or down, supports the options.
        """
        known = self._model_ids()
        if not name and len(known) == 1:
            name = known[0]
        if name not in known and name not in self._departed:
            listed = ", ".join(known) or "none yet"
            raise NotFound(f"model: expected one of {listed}, got {quoted(name)}")
        verifiers = self._known(name)
        if verifiers and not self._known(name, options):
            verifiers[0].info.capabilities.require_options(options)
        return self._best_verifier(name, options, model_digest).info

    def drafters(self, info: VerifierInfo) -> tuple[str, ...]:
        heads = {HEAD for verifier in self._known(info.model_id) if verifier.info.head is not None}
        return tuple(sorted(heads | {drafter for _, drafter in self._compatible_drafters(info)}))

    def drafter_names(self) -> set[str]:
        """Return the names and model ids of everything that can draft on a known worker."""
        names = set()
        for verifier in self.verifiers.values():
            if verifier.info.head is not None:
                names |= {HEAD, NGRAM, verifier.info.head.model_id}
        for worker in self.draft_workers.values():
            for drafter in (*worker.info.drafters, *worker.info.versions):
                names |= {drafter.name, drafter.model_id}
                if worker.info.has_lookups(drafter):
                    names |= {*ALL_LOOKUPS, FALLBACK}
        return names

    def unused_drafters(self, address: str, default: str) -> tuple[UnusedDrafter, ...]:
        """Return the draft worker's drafters that some live verifier does not use by default."""
        worker = self.draft_workers.get(address)
        if worker is None or not worker.up:
            return ()
        targets = (verifier.info for verifier in self.verifiers.values() if verifier.up)
        return tuple(dict.fromkeys(unused for info in targets for unused in worker.info.unused(default, info)))

    def _best_verifier(self, name: str, options: Collection[str] = (), model_digest: str = "") -> KnownVerifier:
        verifiers = self._known(name, options) or [self._departed[name]]
        # A prompt can run only on the codec that wrote it. While a rollout changes that, both must get requests.
        has_one_codec = len({verifier.info.codec_fingerprint for verifier in verifiers}) == 1

        def preference(verifier: KnownVerifier) -> tuple[int, ...]:
            is_other_model = bool(model_digest) and verifier.info.model_digest != model_digest
            load = 0 if has_one_codec else len(verifier.sessions)
            return is_other_model, not verifier.serving, -verifier.info.context_length, load

        return min(verifiers, key=preference)

    def _model(self, name: str) -> Model:
        info = self._best_verifier(name).info
        compatible = list(self._compatible_drafters(info))
        declared = [verifier.info.capabilities for verifier in self._known(name)] or [info.capabilities]
        return Model(
            model_id=name,
            fingerprint=info.fingerprint,
            numerics_class=info.numerics_class,
            context_length=info.context_length,
            drafters=self.drafters(info),
            verifiers=len(self.serving(name)),
            drafts=len({address for address, _ in compatible}),
            cost_curve=info.cost_curve,
            engines=tuple(sorted({capabilities.engine for capabilities in declared})),
            takes_images=self.takes_images(name),
            identical_text=all(capabilities.identical_text for capabilities in declared),
            unsupported_options=tuple(
                sorted(frozenset.intersection(*(capabilities.unsupported_options for capabilities in declared)))
            ),
        )

    def _compatible_drafters(self, info: VerifierInfo) -> Iterable[tuple[str, str]]:
        for worker in self.draft_workers.values():
            for drafter in worker.info.drafters:
                found = worker.info.drafter_for(drafter.name, info) if worker.serving else None
                if found is drafter or (found is not None and drafter.name == AUTO):
                    yield worker.address, drafter.name

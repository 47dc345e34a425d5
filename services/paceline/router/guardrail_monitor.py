"""Runs the guardrails in a router: reloads their file, feeds them traffic, shares their state and reports decisions."""

import asyncio
import logging
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.reloader import Reloader
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.facts import RequestFact, RoundFact
from paceline.common.types.params import SpeculationMode
from paceline.common.types.requests import EVALUATION
from paceline.router.rounds.counters import GuardrailStatus
from paceline.router.shared_state import local_folder
from paceline.router.state_stores import FolderStore, Store, redis_stores, start_stores
from paceline.router.webhook import post_alert, webhook_client
from paceline.speculation.guardrails.guardrails import GuardrailDecision, Guardrails
from paceline.speculation.guardrails.readings import Reading
from paceline.speculation.guardrails.rules import RuleBook, describe_refusal, read_rules, read_webhook
from paceline.speculation.guardrails.state import SavedRules, state_keys
from paceline.speculation.steering import Scope, Steering

log = logging.getLogger(__name__)

INTERVAL_S = 0.5  # between checks of the file, and between exchanges with each store
SYNC_TIMEOUT_S = 3.0  # for the exchanges at start-up and shutdown
MAX_QUEUED_ALERTS = 64
ALERT_DELAYS_S = (0.0, 0.5, 2.0, 8.0, 30.0)  # before each attempt
NAME_CHECK_REQUESTS = 20  # served before the names in new rules are checked, so that the workers have joined
RULES_KEY = "rules"
_ALERT_LEVELS = dict.fromkeys(("fired", "recovered", "promoted", "rolled_back"), logging.WARNING)
_ALERT_LEVELS |= dict.fromkeys(("refused", "unmatched"), logging.ERROR)


def check_guardrails(config: RouterConfig) -> None:
    """Raise InvalidRequest if the file is invalid and no earlier version can be in the state folder or in Redis."""
    if config.guardrails_file and not config.state_redis:
        try:
            read_rules(config.guardrails_file)
        except InvalidRequest:
            if _parse_saved(_folder_store(config).read_blocking([RULES_KEY])) is None:
                raise


@dataclass(slots=True)
class _Session:
    fact: RequestFact
    scope: Scope
    should_gain: bool
    drafter: str = ""
    num_rounds: int = 0


class GuardrailMonitor:
    """Belongs to one event loop. It has no rules until ``start`` returns.

    Args:
        steer: applies a Steering. It runs as a separate callback, never within a round.
        on_decision: receives each decision of this replica and the id of the session that triggered it.
        known_names: returns the names and model ids of the workers' drafters, and the tenants of the API keys.
    """

    def __init__(
        self,
        config: RouterConfig,
        *,
        steer: Callable[[Steering], None],
        on_decision: Callable[[GuardrailDecision, str], None],
        known_names: Callable[[], tuple[Collection[str], Collection[str]]],
    ) -> None:
        self._replica = uuid.uuid4().hex[:12]
        self.guardrails = Guardrails(self._replica)
        self.counts = Counter[tuple[str, str]]()  # by rule and event
        self._path = config.guardrails_file
        self._steer = steer
        self._on_decision = on_decision
        self._known_names = known_names
        self._num_served = 0  # requests since the rules were loaded
        self._loaded_at = 0.0  # when the rules in force were read from a file, by any replica; 0 if there are none
        self._refusal = ""  # why the file is invalid
        self._webhook = ""
        self._config = config
        self._shared = redis_stores(config, "guardrails") if self._path else []  # they have one client
        self._stores: list[Store] = [_folder_store(config), *self._shared]
        self._stored_keys: dict[Store, set[str]] = {}  # the entries to delete once they leave the rules
        self._available = dict.fromkeys((store.name for store in self._stores), False)
        self._sessions: dict[str, _Session] = {}
        self._alerts: asyncio.Queue[tuple[GuardrailDecision, float]] = asyncio.Queue(MAX_QUEUED_ALERTS)
        self._tasks: list[asyncio.Task[None]] = []
        self._warn = RateLimitedLogger(log)

    async def start(self) -> None:
        """Load the file, or else the last valid rules, and restore their state."""
        if not self._path:  # it only tries the learner's canaries
            return
        reloader = Reloader([self._path], lambda: read_rules(self._path))
        invalid = None
        try:
            await self._use_file(await asyncio.to_thread(reloader.load))
        except InvalidRequest as error:
            invalid, self._refusal = error, describe_refusal(error)
        await start_stores(self._config, self._shared)
        await self._sync_all()
        if invalid is not None:  # reported only now, to name the restored rules
            await self._refuse(invalid)
        watcher = reloader.watch(self._use_file, self._refuse, INTERVAL_S)
        loops = (watcher, self._send_alerts(), *map(self._keep_in_sync, self._stores))
        self._tasks = [asyncio.create_task(loop) for loop in loops]

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        if self._tasks:
            self._tasks = []
            await self._sync_all()
        if self._shared:
            await self._shared[0].client.close()

    def status(self) -> GuardrailStatus:
        guardrails = self.guardrails
        version = guardrails.label if self._loaded_at else ""
        unavailable = tuple(name for name, available in self._available.items() if not available)
        shared = bool(self._shared)
        return GuardrailStatus(
            version, self._refusal, shared, unavailable, guardrails.fired_rules(), guardrails.canaries()
        )

    def session_started(self, fact: RequestFact) -> None:
        self._sessions[fact.session_id] = _new_session(fact)

    def rounds_ended(self, facts: Sequence[RoundFact]) -> None:
        now = time.time()
        for fact in facts:
            self._read_round(fact, now)

    def _read_round(self, fact: RoundFact, now: float) -> None:
        session, committed = self._sessions.get(fact.session_id), fact.committed
        if session is None or committed is None:
            return
        if session.scope.drafter != fact.pairing.draft_model:
            session.scope = replace(session.scope, drafter=fact.pairing.draft_model)
        session.drafter = fact.pairing.drafter
        verdict = committed.verdict
        reading = Reading(
            fact.session_id,
            session.scope,
            committed.drafter or session.drafter,
            committed.proposer_model_id,
            committed.drafted,
            verdict.verify_len,
            verdict.accepted,
            len(verdict.tokens),
            committed.confidence[0] if committed.confidence else None,
            fact.since_s if session.num_rounds else 0.0,
            selected=session.drafter,
            head=fact.pairing.head_model,
            should_gain=session.should_gain and not fact.is_crowded,
        )
        session.num_rounds += 1
        if decisions := self.guardrails.add(reading, now):
            self._apply(decisions, fact.session_id)
        if verdict.verify_len and not session.fact.drifted:
            session.fact.drifted = self.guardrails.drifted(session.scope, committed.proposer_model_id)

    def request_ended(self, fact: RequestFact) -> None:
        session = self._sessions.get(fact.session_id) or _new_session(fact)
        if session.fact is fact and fact.model:  # otherwise it was resumed on another stream, or named an unknown model
            self._sessions.pop(fact.session_id, None)
            reading = Reading(fact.session_id, session.scope, session.drafter, failed=fact.failed)
            self._apply(self.guardrails.add(reading, time.time()), fact.session_id)
            self._num_served += bool(session.num_rounds)
            if session.num_rounds and self._num_served == NAME_CHECK_REQUESTS:
                self._apply(list(self.guardrails.unmatched(*self._known_names())))

    def _apply(self, decisions: Sequence[GuardrailDecision], session_id: str = "") -> None:
        for decision in decisions:
            log.log(_ALERT_LEVELS.get(decision.event, logging.INFO), "%s", decision)
            self.counts[decision.rule, decision.event] += 1
            self._on_decision(decision, session_id)
            if decision.event in _ALERT_LEVELS and self._webhook and not decision.dry_run:
                try:
                    self._alerts.put_nowait((decision, time.time()))
                except asyncio.QueueFull:
                    self.counts["guardrails", "alert_lost"] += 1
        if decisions:
            self.schedule_steering()

    def schedule_steering(self) -> None:
        asyncio.get_running_loop().call_soon(self._steer, self.guardrails.steering)

    # The rules file ---------------------------------------------------------------------------------------------------

    async def _use_file(self, book: RuleBook) -> None:
        if book != self.guardrails.book or self._refusal or not self._loaded_at:
            self._refusal, self._webhook = "", book.webhook
            self._load(book, time.time())

    def _load(self, book: RuleBook, loaded_at: float) -> None:
        self._loaded_at = loaded_at
        self._num_served = 0
        self._apply(self.guardrails.load(book))

    async def _refuse(self, error: InvalidRequest) -> None:
        self._refusal = refusal = describe_refusal(error)
        if not self._webhook:  # rules restored from Redis have none
            self._webhook = await asyncio.to_thread(read_webhook, self._path)
        label = self.guardrails.label
        message = f"{refusal}; {f'keeping {label}' if self._loaded_at else 'no rules are in force'}"
        self._apply([GuardrailDecision("guardrails", "refused", Scope(), message, label)])

    # Shared state -----------------------------------------------------------------------------------------------------

    async def _keep_in_sync(self, store: Store) -> None:
        while True:
            await asyncio.sleep(INTERVAL_S)
            await self._sync(store)

    async def _sync_all(self) -> None:
        for store in self._stores:
            with suppress(TimeoutError):
                async with asyncio.timeout(SYNC_TIMEOUT_S):
                    await self._sync(store)

    async def _sync(self, store: Store) -> None:
        try:
            self._available[store.name] = await self._exchange(store)
        except Exception as error:  # noqa: BLE001  # if the loop ended, this replica would silently act alone
            self._available[store.name] = False
            self._warn("internal error while sharing guardrail state", cause=error)

    async def _exchange(self, store: Store) -> bool:
        """Merge the store's entries, and write back those that it lacks or has older versions of."""
        book = self.guardrails.book
        if (stored := await store.read([RULES_KEY, *state_keys(book)])) is None:
            return False
        saved = _parse_saved(stored)
        stored.pop(RULES_KEY, None)
        # The first exchange also finds the entries that were edited out of the file while no router was running.
        known = self._stored_keys.setdefault(store, state_keys(saved.book) if saved else set())
        if saved is not None and self._refusal:
            self._webhook = self._webhook or saved.book.webhook
            if saved.time > self._loaded_at and saved.book.label != self.guardrails.label:
                self._load(saved.book, saved.time)
        if self.guardrails.book is not book:  # the entries of the new rules must be read before they are written
            return await self._exchange(store)
        now = time.time()
        for key, entry in stored.items():
            self._merge(key, entry, now)
        entries = self.guardrails.export(now)
        known |= entries.keys()
        removed = known - entries.keys()  # a replica that still has the older file writes them again
        changed = {key: entry for key, entry in entries.items() if entry != stored.get(key)}
        if self._loaded_at > (saved.time if saved else 0.0):
            rules = SavedRules(time=self._loaded_at, book=book.model_copy(update={"webhook": self._webhook}))
            changed[RULES_KEY] = rules.model_dump_json(
                exclude=None if store.private else {"book": {"webhook"}}
            ).encode()
        if (changed or removed) and not await store.write(changed, removed):
            return False
        known -= removed
        return True

    def _merge(self, key: str, entry: bytes, now: float) -> None:
        """Adopted decisions are only logged: the replica that made them has counted, audited and alerted them."""
        try:
            adopted = self.guardrails.merge(key, entry, now)
        except ValueError:
            self._warn("replacing the malformed guardrail state %s", key)
            return
        for decision in adopted:
            log.log(_ALERT_LEVELS.get(decision.event, logging.INFO), "from shared state: %s", decision)
        if adopted:
            self.schedule_steering()

    # Alerts -----------------------------------------------------------------------------------------------------------

    async def _send_alerts(self) -> None:
        while True:
            decision, decided_at = await self._alerts.get()
            # Replicas that reach the same decision before hearing of each other's send one alert between them.
            identity = repr(decision if decision.event == "refused" else replace(decision, words=""))
            if self._shared and not await self._shared[0].claim(identity, self._replica):
                continue
            alert = {"text": str(decision), "time": decided_at, **asdict(decision)}
            async with await asyncio.to_thread(webhook_client) as client:  # most routers never need one
                for delay_s in ALERT_DELAYS_S:
                    await asyncio.sleep(delay_s)
                    if await post_alert(client, self._webhook, alert):
                        break
                else:
                    self.counts["guardrails", "alert_lost"] += 1


def _folder_store(config: RouterConfig) -> FolderStore:
    configured, source_file = config.guardrails_state_folder, config.guardrails_file
    return FolderStore(local_folder(config, "guardrails", configured=configured, source_file=source_file), "guardrails")


def _parse_saved(entries: dict[str, bytes]) -> SavedRules | None:
    try:
        return SavedRules.model_validate_json(entries[RULES_KEY])
    except KeyError, ValueError, InvalidRequest:  # the last is raised for the format of a later release
        return None


def _new_session(fact: RequestFact) -> _Session:
    request = fact.request
    is_plain = request.speculation.mode is SpeculationMode.OFF or request.speculation.max_draft_tokens == 0
    should_gain = not is_plain and request.purpose != EVALUATION
    return _Session(fact, Scope("", fact.model, request.tenant, request.domain), should_gain)

"""Simulated context feature streams with delays and disconnects, and a drafter that validates what it receives."""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial

import torch
from paceline.common.types.features import FeatureChunk
from paceline.common.types.messages import Proposal, SparseDistribution
from paceline.common.types.wire import from_chunk, from_want, to_chunk, to_want
from paceline.drafters.interface import DraftRequest, DraftSession, Features
from paceline.engine.fake.engine import FakeEngine
from paceline.engine.fake.features import HIDDEN_SIZE
from paceline.engine.layers.projection import Projector
from paceline.verifier.feeds import FeatureRange

from tests.sim.workers import SimDraft, SimVerifier
from tests.sim.world import World

WIDTH = 4
PROJECTOR = Projector(
    "sim", (0, 2), torch.arange(8.0 * HIDDEN_SIZE).view(WIDTH, 2 * HIDDEN_SIZE).sin(), torch.ones(WIDTH), 1e-5
)


class CheckedDrafter:
    """A drafter that checks every feature row against the fake target's features for the session's tokens.

    Raises AssertionError on a mismatch.
    """

    name = "checked"
    model_id = "checked"
    needs_features = True
    projector = PROJECTOR.fingerprint
    feature_width = WIDTH

    def __init__(self, target_engine: FakeEngine, capacity: int) -> None:
        self._target, self._capacity = target_engine, capacity
        self._sessions: dict[str, DraftSession] = {}
        self._rows: OrderedDict[str, list[bytes]] = OrderedDict()  # in LRU order
        self._evicted: set[str] = set()
        self.drafted = 0  # draft requests that had all their features
        self.starved = 0  # draft requests that lacked features

    def open(self, session: DraftSession) -> None:
        self.close(session.session_id)
        self._sessions[session.session_id], self._rows[session.session_id] = session, []

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)
        self._rows.pop(session_id, None)
        self._evicted.discard(session_id)

    def feed(self, features: Sequence[Features]) -> None:
        for chunk in features:
            rows = self._rows.get(chunk.session_id)
            if rows is not None and len(rows) == chunk.start:
                size = len(chunk.data) // chunk.count
                rows += [chunk.data[index * size : (index + 1) * size] for index in range(chunk.count)]
        for session_id in list(self._rows):
            if sum(map(len, self._rows.values())) > self._capacity and self._rows[session_id]:
                self._rows[session_id] = []
                self._evicted.add(session_id)

    def take_evicted(self) -> frozenset[str]:
        evicted, self._evicted = frozenset(self._evicted), set()
        return evicted

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return [self._draft(request) for request in requests]

    def _draft(self, request: DraftRequest) -> Proposal:
        self._rows.move_to_end(request.session_id)
        session, rows = self._sessions[request.session_id], self._rows[request.session_id]
        tokens = session.tokens[: request.base_len]
        for index, row in enumerate(rows[: request.base_len - 1]):
            expected = self._target.states.features(self.projector, tokens[: index + 1])
            assert row == expected, f"{request.session_id}: the features at position {index} belong to other tokens"
        if len(rows) != request.base_len - 1:
            self.starved += request.base_len > session.prompt_len  # no features exist before the first verdict
            return Proposal((), self.name, self.model_id)
        self.drafted += 1
        drafts: list[int] = []
        while len(drafts) < request.max_tokens:
            drafts.append(int(self._target.next_logits([*tokens, *drafts]).argmax()))
        point_masses = (
            tuple(SparseDistribution((token,), (1.0,)) for token in drafts) if session.sampling.rejects else ()
        )
        return Proposal(tuple(drafts), self.name, self.model_id, distributions=point_masses)


class FeatureStream:
    """An ordered feature stream from one verifier to one draft worker. It reconnects after a failure."""

    def __init__(self, world: World, target: SimVerifier, draft: SimDraft, break_rate: float) -> None:
        self.world, self.target, self.draft, self._break_rate = world, target, draft, break_rate
        self._stream_id = 0  # incremented on every connect
        self._up = False
        self._reconnecting = False
        self._generations = (0, 0)
        self._arrivals = [0.0, 0.0]  # arrival time of the last message in each direction

    @property
    def name(self) -> str:
        return f"{self.target.address}→{self.draft.address}.{self._stream_id}"

    def pump(self) -> None:
        """Send as many chunks as flow control allows."""
        if not self.target.alive:
            return
        if self._up and self._generations != (self.target.generation, self.draft.generation):
            self._disconnect()
        feeds = self.target.verifier.feeds
        if not self._up:
            if self.draft.address in feeds.addresses and self.draft.alive and not self._reconnecting:
                self._connect()
            return
        while chunks := feeds.pop_outgoing(self.draft.address):
            for chunk in chunks:
                self._transmit(0, partial(self._to_draft, chunk))
        rows = feeds.next_backfill(self.draft.address)
        if rows is not None:
            self.world.after(
                self.world.rng.uniform(0.0001, 0.004), partial(self._backfill, self.target.generation, rows)
            )

    def send_reply(self) -> None:
        """Send the draft worker's credit and feature requests to the verifier."""
        reply = self.draft.worker.intake.reply(self.name) if self._alive() else None
        if reply is not None:
            wants = [from_want(to_want(want)) for want in reply.wants]
            self._transmit(1, partial(self.target.verifier.feeds.on_credit, self.draft.address, reply.credit, wants))

    def _connect(self) -> None:
        self._up, self._generations = True, (self.target.generation, self.draft.generation)
        self._stream_id += 1
        self.world.log(f"{self.name} features stream")
        self.draft.worker.intake.opened(self.name)
        self.target.verifier.feeds.on_connect(self.draft.address)
        self.send_reply()

    def _disconnect(self) -> None:
        self.world.log(f"{self.name} features stream broken")
        self._up, self._reconnecting = False, True
        if self.draft.generation == self._generations[1]:
            self.draft.worker.intake.closed(self.name)
        if self.target.generation == self._generations[0]:
            self.target.verifier.feeds.on_disconnect(self.draft.address)

        def reconnect() -> None:
            self._reconnecting = False
            self.pump()

        self.world.after(self.world.rng.uniform(0.005, 0.05), reconnect)

    def _backfill(self, generation: int, rows: FeatureRange) -> None:
        """Read the features of earlier positions between two steps. The session may have been released by now."""
        if generation != self.target.generation:
            return
        feeds, engine = self.target.verifier.feeds, self.target.engine
        data = None
        state = feeds._states.get(rows.session_id)  # a retry reopens the id with another feed
        if self.target.verifier.tokens(rows.session_id) is not None and state is not None and state.feed is rows.feed:
            located = engine.locate_features(rows.session_id, rows.feed.projector, rows.start, rows.end)
            [data] = engine.read_features([located])
        feeds.finish_backfill(rows, data)
        self.pump()

    def _to_draft(self, chunk: FeatureChunk) -> None:
        self.draft.worker.feed(self.name, from_chunk(to_chunk(chunk)))
        self.draft.loop.work()

    def _transmit(self, direction: int, action: Callable[[], None]) -> None:
        rng, stream_id = self.world.rng, self._stream_id
        if rng.random() < self._break_rate:
            self._disconnect()
            return
        self._arrivals[direction] = max(self._arrivals[direction], self.world.now + rng.uniform(0.0001, 0.003))

        def arrive() -> None:
            if self._up and stream_id == self._stream_id and self._alive():
                action()
                self.send_reply()
                self.pump()

        self.world.after(self._arrivals[direction] - self.world.now, arrive)

    def _alive(self) -> bool:
        alive = self.target.alive and self.draft.alive
        return self._up and alive and self._generations == (self.target.generation, self.draft.generation)

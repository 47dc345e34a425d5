"""A verifier over a fake engine that captures."""

from collections.abc import Callable, Sequence
from typing import Any

from paceline.cache.targets import Sample
from paceline.common.types.messages import SessionOpen, Verdict
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.verifier.capture import CapturePolicy, CapturingEngine
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits

from tests.unit.verifier.verifier_kit import VOCAB, Words, task

Store = Callable[[int, Callable[[], Sample]], bool]
LAYERS = (0, 2)
MEMORY = 1 << 20
FAKE = FakeOptions(vocab_size=VOCAB, order=3, seed=1)


def engine() -> FakeEngine:
    return FakeEngine(FAKE, kv_tokens=4096, sleep=None)


class Kept(list[Sample]):
    """An in-memory sample store with limited capacity."""

    def __init__(self, capacity_bytes: int = 1 << 30) -> None:
        self.capacity_bytes = capacity_bytes

    def put(self, size: int, make: Callable[[], Sample]) -> bool:
        self.capacity_bytes -= size
        if self.capacity_bytes >= 0:
            made = make()
            assert size >= made.hidden.nbytes + made.last_hidden.nbytes
            self.append(made)
        return self.capacity_bytes >= 0


class Target:
    """A verifier over a fake that captures."""

    def __init__(
        self,
        policy: CapturePolicy,
        *,
        capacity_bytes: int = 1 << 30,
        memory: int = MEMORY,
        store: Store | None = None,
        **limits: Any,
    ) -> None:
        self.kept = Kept(capacity_bytes)
        put = store or self.kept.put
        self.engine = CapturingEngine(engine(), policy, layers=LAYERS, store=put, memory_bytes=memory)
        info = self.engine.info
        self.verifier = NativeVerifier(
            self.engine, info, limits=VerifierLimits(**limits), incarnation="inc-1", detokenizer=Words
        )
        self.committed: dict[str, list[int]] = {}

    def open(self, source: SessionOpen) -> None:
        self.verifier.open(source, 0.0)
        self.committed[source.session_id] = []

    def submit(self, source: SessionOpen, round_id: int, drafts: Sequence[int] = ()) -> None:
        output = task(source, self.committed[source.session_id], drafts, round_id=round_id)
        self.verifier.submit(source.router_id, output, 0.0)

    def step(self) -> None:
        plan = self.verifier.plan(0.0)
        assert plan is not None
        for result in self.verifier.complete(plan, self.engine.step(plan), 0.0).results:
            if isinstance(result.outcome, Verdict):
                self.committed[result.fence.session_id] += result.outcome.tokens

    def generate(self, source: SessionOpen, rounds: Sequence[Sequence[int]]) -> tuple[int, ...]:
        """Run a session from open to release with these drafts, and return the committed tokens."""
        self.open(source)
        for round_id, drafts in enumerate(rounds, 1):
            self.submit(source, round_id, drafts)
            while self.verifier.num_waiting_rounds:
                self.step()
        self.verifier.release(source.session_id, source.lease_epoch)
        return tuple(self.committed[source.session_id])


ALL = CapturePolicy(frozenset({"*"}))

"""Live capture: an engine wrapper that records the hidden states of selected sessions, for training drafters.

The calls from the verifier to the engine reveal all it needs: a session's tokens, which are committed, and when it
ends. Capturing leaves every step bitwise unchanged. Another thread writes the samples; sessions that do not fit in
memory until then are dropped and counted.
"""

import hashlib
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from paceline.cache.targets import Sample
from paceline.engine.bits import bf16_bits
from paceline.engine.interface import (
    Engine,
    EngineInfo,
    FeatureRows,
    HiddenStates,
    HiddenStatesSpec,
    StepPlan,
    StepResult,
)
from paceline.engine.kv_cache.blocks import Blocks
from paceline.engine.kv_cache.pages import KvRequest

ALL_TENANTS = "*"
Bf16Array = NDArray[np.uint16]


@dataclass(frozen=True, slots=True)
class CapturePolicy:
    tenants: frozenset[str]  # tenants that opted in; ALL_TENANTS matches any
    fraction: float = 1.0  # share of those tenants' sessions to capture

    def selects(self, session_id: str, tenant: str) -> bool:
        """Decide by a hash of the session id, so that all verifiers agree."""
        if tenant not in self.tenants and ALL_TENANTS not in self.tenants:
            return False
        draw = int.from_bytes(hashlib.blake2b(session_id.encode(), digest_size=8).digest(), "little")
        return draw < self.fraction * 2**64


@dataclass(slots=True)
class _Record:
    """The hidden states of one session. Invariant: ``chunks`` cover the positions [0, num_rows)."""

    prompt_len: int = 0  # set by the first step
    tokens: tuple[int, ...] = ()
    num_committed: int = 0
    num_rows: int = 0
    chunks: list[tuple[Bf16Array, Bf16Array]] = field(default_factory=list)

    def truncate(self, length: int) -> None:
        while self.num_rows > length:
            layers, last = self.chunks.pop()
            start = self.num_rows - len(layers)
            self.num_rows = start
            if length > start:
                self._append(layers[: length - start].copy(), last[: length - start].copy())

    def add(self, start: int, layers: Bf16Array, last: Bf16Array) -> bool:
        """Append a step's hidden states, or return False if that would leave a gap."""
        self.truncate(start)
        if self.num_rows < start:
            return False
        self._append(layers, last)
        return True

    @property
    def num_bytes(self) -> int:
        if not self.chunks:
            return 0
        layers, last = self.chunks[0]
        return int(self.num_rows * 2 * (layers.shape[1] + last.shape[1]))

    @property
    def has_output(self) -> bool:
        return 0 < self.prompt_len < min(self.num_committed, self.num_rows)

    def to_sample(self) -> Sample:
        """Build a training sample from the committed positions.

        The last output token is left out: it was never a step's input, so it has no hidden state.
        """
        length = min(self.num_committed, self.num_rows)
        self.truncate(length)
        mask = np.zeros(length, np.uint8)
        mask[self.prompt_len :] = 1
        return Sample(
            key=0,
            input_ids=np.array(self.tokens[:length], np.int32),
            attention_mask=np.ones(length, np.uint8),
            loss_mask=mask,
            hidden=np.concatenate([layers for layers, _ in self.chunks]),
            last_hidden=np.concatenate([last for _, last in self.chunks]),
        )

    def _append(self, layers: Bf16Array, last: Bf16Array) -> None:
        self.chunks.append((layers, last))
        self.num_rows += len(layers)


@dataclass(slots=True)
class CaptureCounts:
    queued: int = 0  # passed to the store
    out_of_memory: int = 0  # dropped: unwritten hidden states filled the memory budget
    incomplete: int = 0  # dropped: some positions were computed without capture
    empty: int = 0  # dropped: no output was committed, or a step failed


class CapturingEngine:
    """Forwards all calls to ``engine`` and records hidden states.

    Args:
        layers: The layers whose outputs are recorded, in addition to the final hidden states.
        store: Takes a sample's size in bytes and its factory, and returns at once whether it was queued.
        memory_bytes: The memory budget for the hidden states of running sessions.
    """

    def __init__(
        self,
        engine: Engine,
        policy: CapturePolicy,
        *,
        layers: tuple[int, ...],
        store: Callable[[int, Callable[[], Sample]], bool],
        memory_bytes: int,
    ) -> None:
        self._engine = engine
        self._policy = policy
        self._store = store
        self._wanted = HiddenStatesSpec(layers, last=True)
        self._memory_bytes = memory_bytes
        self._records: dict[str, _Record] = {}
        self.held_bytes = 0  # total size of the records
        self._lock = threading.Lock()  # step() runs in the engine's thread
        self.counts = CaptureCounts()

    @property
    def info(self) -> EngineInfo:
        return self._engine.info

    @property
    def blocks(self) -> Blocks:
        return self._engine.blocks

    @property
    def num_used_kv_tokens(self) -> int:
        return self._engine.num_used_kv_tokens

    def reserve(self, session_id: str, max_len: int) -> bool:
        return self._engine.reserve(session_id, max_len)

    def admit(self, request: KvRequest) -> int | None:
        """Bypass the prefix cache for captured sessions, because cached pages have no hidden states."""
        if request.images or not self._policy.selects(request.session_id, request.tenant):
            return self._engine.admit(request)
        num_cached_tokens = self._engine.admit(replace(request, share=False))
        if num_cached_tokens is not None:
            with self._lock:
                self._records[request.session_id] = _Record(tokens=tuple(request.tokens))
        return num_cached_tokens

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        with self._lock:
            if (record := self._records.get(session_id)) is not None:
                record.tokens = tuple(tokens)
                record.num_committed = length
        self._engine.publish(session_id, tokens, length)

    def free(self, session_id: str, *, keep: bool = True, finished: bool = True) -> None:
        """Store the committed positions of a finished session, unless it failed."""
        with self._lock:
            record = self._records.pop(session_id, None)
            if record is not None:
                self.held_bytes -= record.num_bytes
                if finished:
                    self._finish(record, keep)
        self._engine.free(session_id, keep=keep, finished=finished)

    def step(self, plan: StepPlan) -> StepResult:
        with self._lock:
            captured = [piece.session_id in self._records for piece in plan.slices]
        if not any(captured):
            return self._engine.step(plan)
        assert plan.hidden_spec is None, "the plan already requests hidden states"
        slices = [
            replace(piece, hidden=True) if wants else piece for piece, wants in zip(plan.slices, captured, strict=True)
        ]
        result = self._engine.step(replace(plan, slices=tuple(slices), hidden_spec=self._wanted))
        for piece, hidden in zip(plan.slices, result.hidden, strict=True):
            if hidden is not None:
                self._record_states(piece.session_id, piece.start, piece.prompt_len, hidden)
        return replace(result, hidden=())

    def check(self) -> None:
        self._engine.check()

    def locate_features(self, session_id: str, projector: str, start: int, end: int) -> FeatureRows:
        return self._engine.locate_features(session_id, projector, start, end)

    def read_features(self, rows: Sequence[FeatureRows]) -> list[bytes]:
        return self._engine.read_features(rows)

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return self._engine.cost_curve()

    def _finish(self, record: _Record, keep: bool) -> None:
        if not keep or not record.has_output:
            self.counts.empty += 1
        elif self._store(record.num_bytes, record.to_sample):
            self.counts.queued += 1
        else:
            self.counts.out_of_memory += 1

    def _record_states(self, session_id: str, start: int, prompt_len: int, hidden: HiddenStates) -> None:
        assert hidden.last is not None
        layers = bf16_bits(hidden.layers).copy()
        last = bf16_bits(hidden.last).copy()
        with self._lock:
            record = self._records.get(session_id)
            if record is None:
                return
            previous_bytes = record.num_bytes
            record.prompt_len = prompt_len
            contiguous = record.add(start, layers, last)
            self.held_bytes += record.num_bytes - previous_bytes
            if not contiguous or self.held_bytes > self._memory_bytes:
                self.held_bytes -= record.num_bytes
                del self._records[session_id]
                self.counts.incomplete += not contiguous
                self.counts.out_of_memory += contiguous

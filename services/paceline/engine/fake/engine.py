"""An engine around the fake model, with real KV pages and the real sampler's results."""

import hashlib
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paceline.common.runtime.machine.resources import local_resources
from paceline.common.types.messages import SAMPLER_VERSION
from paceline.engine import grammar
from paceline.engine.fake.features import HIDDEN_SIZE, LAYERS, FakeStates
from paceline.engine.fake.meter import EngineMeter
from paceline.engine.fake.model import Context, FakeModel
from paceline.engine.fake.options import NAME, FakeOptions, parse_options
from paceline.engine.fake.predictions import Predictions, Rows, needs_full_sampler, predict, sample_slices
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.interface import EngineInfo, FeatureRows, StepPlan, StepResult, require_layers
from paceline.engine.kv_cache.blocks import KV, Blocks
from paceline.engine.kv_cache.pages import BlockTable, KvRequest, context_exceeded
from paceline.engine.kv_cache.prefix import make_salt
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.layers.projection import Projector
from paceline.engine.sampling.dense_sampler import sample_dense
from paceline.engine.step_output import draw

__all__ = ["NAME", "FakeEngine", "FakeOptions", "fake_tokenizer_files", "parse_options"]

_CONTEXT_LENGTH = 32768
_UNWRITTEN = -1
_BLOCK_PAGES = 2

_NAP_S = 0.25


def _sleep_awake(duration_s: float) -> None:
    """Use some CPU time in every second, as a real engine does. The verifier takes one that uses none for frozen."""
    whole_naps, rest_s = divmod(duration_s, _NAP_S)
    for _ in range(int(whole_naps)):
        time.sleep(_NAP_S)
    time.sleep(rest_s)


class FakeEngine:
    """Stores tokens in place of KV entries, in real pages, so that a wrongly shared page changes the logits.

    To step without a plan, call ``write`` and ``predict`` inside ``timed_step``, for ``step_seconds``.

    Args:
        sleep: Called with what its own computing leaves of each step's duration. Pass None in virtual time.
        clock: Measures that computing. A ``sleep`` that advances a virtual clock needs a constant one here.
        duration: Returns a plan's duration in seconds; defaults to ``step_ms`` plus ``row_ms`` per row.
        projectors: Define the context features to store.
    """

    def __init__(
        self,
        options: FakeOptions | None = None,
        *,
        kv_tokens: int = 65536,
        context_length: int | None = None,
        model_id: str = NAME,
        sleep: Callable[[float], None] | None = _sleep_awake,
        clock: Callable[[], float] = time.perf_counter,
        duration: Callable[[StepPlan], float] | None = None,
        projectors: Sequence[Projector] = (),
    ) -> None:
        self.options = options or FakeOptions()
        self._table = BlockTable(kv_tokens)
        self._slots = [_UNWRITTEN] * ((self._table.total + 1) * PAGE)  # the token at each position of each page
        self._pages_to_clear: set[int] = set()  # when first written; until then, they may be copied to a cache tier
        self._sleep = sleep
        self._computing_clock = clock
        self._duration = duration or self._default_duration
        self._model = FakeModel(self.options)
        self._meter = EngineMeter.from_environment()
        self.states = FakeStates(self._model.digest, self.options.order, projectors)
        values = {field.name: str(getattr(self.options, field.name)) for field in fields(FakeOptions)}
        facts = {name: value for name, value in values.items() if not name.endswith("_ms")}
        facts |= {"engine": NAME, "torch": torch.__version__, "sampler": SAMPLER_VERSION, "grammar": grammar.VERSION}
        identity = hashlib.sha256(repr(sorted(facts.items())).encode()).hexdigest()
        self._info = EngineInfo(
            model_id=model_id,
            fingerprint=identity,
            vocab_size=self.options.vocab_size,
            context_length=context_length or _CONTEXT_LENGTH,
            eos_token_ids=(self.options.eos_token_id,),
            numerics=facts,
            numerics_class=identity[:16],
            kv_tokens=self._table.tokens,
            layers=LAYERS,
            hidden_size=HIDDEN_SIZE,
            features=self.states.row_bytes,
            resources=local_resources(),  # it sleeps instead of computing
        )
        self._blocks = Blocks(self._table, self, self._info.numerics_class, pages=_BLOCK_PAGES)

    @property
    def info(self) -> EngineInfo:
        return self._info

    @property
    def blocks(self) -> Blocks:
        return self._blocks

    @property
    def num_used_kv_tokens(self) -> int:
        return self._table.held_tokens

    @property
    def segments(self) -> dict[str, int]:
        """Bytes per page: its tokens, and for each projector the context that determines each position's features."""
        return {KV: 4 * PAGE} | dict.fromkeys(self._info.features, 4 * PAGE * self.options.order)

    def read_pages(self, segment: str, pages: Sequence[int], into: memoryview) -> None:
        slots = [page * PAGE + offset for page in pages for offset in range(PAGE)]
        if segment == KV:
            numbers = [self._slots[slot] for slot in slots]
        else:
            numbers = [number for slot in slots for number in self.states.written(slot)]
        into[:] = struct.pack(f"<{len(numbers)}i", *numbers)

    def write_pages(self, segment: str, pages: Sequence[int], data: memoryview) -> None:
        if segment == KV:
            self._pages_to_clear.difference_update(pages)
        slots = [page * PAGE + offset for page in pages for offset in range(PAGE)]
        width = 1 if segment == KV else self.options.order
        for slot, numbers in zip(slots, struct.iter_unpack(f"<{width}i", data), strict=True):
            if segment == KV:
                self._slots[slot] = numbers[0]
            else:
                self.states.write(slot, [number for number in numbers if number != _UNWRITTEN])

    def reserve(self, session_id: str, max_len: int) -> bool:
        if max_len > self._info.context_length:
            raise context_exceeded(max_len, self._info.context_length)
        new_pages = self._table.reserve(session_id, max_len)
        self._pages_to_clear.update(new_pages or ())
        return new_pages is not None

    def admit(self, request: KvRequest) -> int | None:
        if request.max_len > self._info.context_length:
            raise context_exceeded(request.max_len, self._info.context_length)
        admission = self._table.admit(request, make_salt(self._info.numerics_class, request.cache_scope, page=PAGE))
        if admission is None:
            return None
        self._pages_to_clear.update(admission.new_pages)
        held, expected = self.held(request.session_id)[: admission.reused], request.tokens[: admission.reused]
        assert held == tuple(expected), f"{request.session_id} starts on {held}, its tokens are {expected}"
        return admission.reused

    def fork(self, parent_id: str, fork_id: str, length: int, max_len: int) -> bool:
        new_pages = (
            self._table.fork(parent_id, fork_id, length, max_len) if max_len <= self._info.context_length else None
        )
        if new_pages is None:
            return False
        self._pages_to_clear.update(new_pages)
        self._clear(new_pages[0])  # later, it would erase the copy
        first, count = new_pages[0] * PAGE, length % PAGE
        if count:
            source = self._table.session_pages(parent_id).pages[length // PAGE] * PAGE
            self._slots[first : first + count] = self._slots[source : source + count]
        return True

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        if num_new_pages := self._table.publish(session_id, tokens, length):
            start = (length // PAGE - num_new_pages) * PAGE
            held = self._read(self._table.session_pages(session_id).pages, start, length)
            assert held == tuple(tokens[start:length]), f"{session_id} holds {held}, publishes {tokens[start:length]}"

    def free(self, session_id: str, *, keep: bool = True, finished: bool = True) -> None:
        del finished
        self._table.free(session_id, keep=keep)

    def held(self, session_id: str) -> tuple[int, ...]:
        """Return the tokens in a session's KV cache; empty for an unknown session."""
        if session_id not in self._table:
            return ()
        session = self._table.session_pages(session_id)
        return self._read(session.pages, 0, session.length)

    def check_integrity(self) -> None:
        self._table.check_integrity()

    def step(self, plan: StepPlan) -> StepResult:
        slices, spec = plan.slices, plan.hidden_spec
        if spec is not None:
            require_layers(spec.layers, LAYERS, "layers")
        duration_s = self._duration(plan)
        with self.timed_step(plan.rows, duration_s):
            logits = self.forward(plan)
            scores = logits.numpy()
            if needs_full_sampler(slices) or not np.isfinite(scores.max(axis=1)).all():
                result = replace(draw(plan, logits, sample_dense), duration_s=duration_s)
            else:
                result = sample_slices(slices, scores, duration_s)
            if spec is not None:
                parts = [self.states.hidden(piece, spec, self.held(piece.session_id)) for piece in slices]
                result = replace(result, hidden=tuple(parts))
        return result

    def step_seconds(self, num_rows: int, num_sequences: int) -> float:
        """Return the duration of a step that samples one token for each sequence."""
        del num_sequences
        return (self.options.step_ms + self.options.row_ms * num_rows) / 1e3

    @contextmanager
    def timed_step(self, num_rows: int, duration_s: float) -> Iterator[None]:
        """Make the enclosed computing last ``duration_s``, and count its CPU time as the engine's."""
        started = self._computing_clock()
        started_cpu_s = time.thread_time()
        yield
        self._count_step(num_rows, duration_s, time.thread_time() - started_cpu_s)
        if self._sleep is not None and duration_s > 0:
            self._sleep(max(0.0, duration_s - (self._computing_clock() - started)))

    def _count_step(self, num_rows: int, duration_s: float, cpu_s: float) -> None:
        del duration_s
        if self._meter is not None:
            self._meter.add_step(num_rows, cpu_s)

    def check(self) -> None:
        """Do nothing: a fake engine cannot break."""

    def forward(self, plan: StepPlan) -> Tensor:
        """Write a plan's tokens and return float32 logits [rows, vocab] for its ``logit_rows``."""
        assert plan.slices, "a step needs at least one slice"
        assert len({piece.session_id for piece in plan.slices}) == len(plan.slices), "a session appears twice"
        order = self.options.order
        contexts: list[Context] = []
        for piece in plan.slices:
            text = self._store(piece.session_id, piece.start, piece.tokens)
            stop = len(text) + 1
            ends: Sequence[int] = range(stop - piece.samples, stop)
            if piece.scored:
                ends = [stop - len(piece.tokens) + row for row in piece.logit_rows]
            contexts += [text[end - order if end > order else 0 : end] for end in ends]
        return torch.from_numpy(self.logits_after(contexts))

    def write(self, session_id: str, start: int, tokens: Sequence[int]) -> Context:
        """Replace a session's tokens from ``start`` on, and return the context of the token after them."""
        return self._store(session_id, start, tokens)[-self.options.order :]

    def predict(self, contexts: Sequence[Context], rows: Rows, num_likeliest: int = 0) -> Predictions:
        """Sample the token after each context as ``step`` would, without logits processors. Uses no KV pages."""
        return predict(self.logits_after(contexts), rows, num_likeliest)

    def logits_after(self, contexts: Sequence[Context]) -> NDArray[np.float32]:
        """Return the logits [R, vocab] of the token after each context."""
        if contexts and type(self).next_logits is not FakeEngine.next_logits:
            return torch.stack([self.next_logits(context) for context in contexts]).numpy()
        return self._model.logits(contexts)

    def next_logits(self, tokens: list[int] | tuple[int, ...]) -> Tensor:
        """Return the float32 logits [vocab] of the token after ``tokens``. Override it to serve another model."""
        return torch.from_numpy(self._model.logits([tuple(tokens[-self.options.order :])])[0])

    def _store(self, session_id: str, start: int, tokens: Sequence[int]) -> tuple[int, ...]:
        """Write tokens, and read them back from the pages together with the context of the first."""
        order = self.options.order
        end = start + len(tokens)
        self._table.check_writable(session_id, start, end)
        session = self._table.session_pages(session_id)
        pages = session.pages
        for page in self._pages_to_clear.intersection(pages[start // PAGE : -(-end // PAGE)]):
            self._clear(page)
        assert 0 <= min(tokens) <= max(tokens) < self.options.vocab_size, tokens
        slots = self._slots
        for position, token in enumerate(tokens, start):
            slots[pages[position // PAGE] * PAGE + position % PAGE] = token
        if self._info.features:
            for stop, slot in enumerate(self._table.slots(session_id, start, end), start + 1):
                self.states.write(slot, self._read(pages, max(0, stop - order), stop))
        session.length = end
        return self._read(pages, start + 1 - order if start >= order else 0, end)

    def locate_features(self, session_id: str, projector: str, start: int, end: int) -> FeatureRows:
        assert projector in self._info.features, projector
        missing = self._table.lacks(session_id, projector, start, end)
        return FeatureRows(projector, self._table.slots(session_id, start, end), missing)

    def read_features(self, rows: Sequence[FeatureRows]) -> list[bytes]:
        return [self.states.read(span) for span in rows]

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return tuple((rows, (self.options.step_ms + self.options.row_ms * rows) / 1e3) for rows in (1, 16, 32, 64, 128))

    def _read(self, pages: Sequence[int], start: int, end: int) -> tuple[int, ...]:
        """Return the tokens at positions [start, end) of a page table. All must have been written."""
        offset = start % PAGE
        if offset < offset + end - start <= PAGE:
            slots = self._slots
            offset += pages[start // PAGE] * PAGE
        else:
            slots = []
            for page in pages[start // PAGE : (end + PAGE - 1) // PAGE]:
                slots += self._slots[page * PAGE : (page + 1) * PAGE]
        tokens = tuple(slots[offset : offset + end - start])
        assert len(tokens) == end - start, (pages, start, end)
        assert _UNWRITTEN not in tokens, (pages, start, end, tokens)
        return tokens

    def _clear(self, page: int) -> None:
        self._pages_to_clear.discard(page)
        self._slots[page * PAGE : (page + 1) * PAGE] = [_UNWRITTEN] * PAGE

    def _default_duration(self, plan: StepPlan) -> float:
        return self.step_seconds(plan.rows, len(plan.slices))

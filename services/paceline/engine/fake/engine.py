"""An engine whose logits are a hash of the seed and the last ``order`` tokens, sampled by the real sampler.

A fake with ``quality`` below 1 is a draft model for the fake with the same seed. Its logits are blended with
independent noise, so the acceptance rate falls with the quality.
"""

from __future__ import annotations

import functools
import hashlib
import math
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace

import torch
from torch import Tensor

from paceline.engine import grammar
from paceline.engine.fake.features import HIDDEN_SIZE, LAYERS, FakeStates
from paceline.engine.fake.tokenizer import IM_END, IM_START, VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.interface import EngineInfo, FeatureRows, StepPlan, StepResult, require_layers
from paceline.engine.kv_cache.blocks import KV, Blocks
from paceline.engine.kv_cache.pages import BlockTable, KvRequest, context_exceeded
from paceline.engine.kv_cache.prefix import make_salt
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.layers.projection import Projector
from paceline.engine.step_output import draw
from paceline.runtime.resources import local_resources
from paceline.sampling.dense_sampler import sample_dense
from paceline.types.errors import InvalidRequest
from paceline.types.messages import SAMPLER_VERSION

__all__ = ["NAME", "FakeEngine", "FakeOptions", "fake_tokenizer_files", "parse_options"]

NAME = "fake"
_CONTEXT_LENGTH = 32768
_TEXT = torch.tensor([byte == 32 or 97 <= byte <= 122 for byte in range(VOCAB_SIZE)])  # space and a–z
_CACHED_CONTEXTS = 65536
_NEVER = -1e4  # a logit that is never sampled, but finite because a grammar may allow only EOS
_UNWRITTEN = -1
_BLOCK_PAGES = 2


@dataclass(frozen=True, slots=True)
class FakeOptions:
    """Options of a fake model, written in its name as ``fake:quality=0.8,step_ms=2``."""

    seed: int = 0  # a draft model uses its target's
    order: int = 2  # number of tokens that the next one depends on
    vocab_size: int = VOCAB_SIZE  # the default matches the fake tokenizer
    quality: float = 1.0  # 0 to 1; 1 is the target model itself
    spread: float = 3.0  # standard deviation of the logits; higher is more confident
    eos: float = 0.01  # approximate probability of EOS at each position
    step_ms: float = 0.0  # fixed duration of a step
    row_ms: float = 0.0  # additional duration per row

    def __post_init__(self) -> None:
        limits = {"order": 1, "vocab_size": 2, "quality": 0, "spread": 0, "eos": 0, "step_ms": 0, "row_ms": 0}
        for name, minimum in limits.items():
            if not minimum <= getattr(self, name) < math.inf:  # also rejects NaN
                raise InvalidRequest(f"fake.{name}", expected=f"{minimum} or more", got=getattr(self, name))
        for name in ("quality", "eos"):
            if getattr(self, name) > 1:
                raise InvalidRequest(f"fake.{name}", expected="at most 1", got=getattr(self, name))

    @property
    def eos_token_id(self) -> int:
        return min(IM_END, self.vocab_size - 1)


def parse_options(name: str) -> FakeOptions:
    """Parse a name such as ``fake:quality=0.8,step_ms=2``. Raises InvalidRequest for an unknown or malformed option."""
    kinds: dict[str, Callable[[str], int | float]] = {
        field.name: int if field.type == "int" else float for field in fields(FakeOptions)
    }
    values: dict[str, int | float] = {}
    head, _, tail = name.partition(":")
    if head != NAME:
        raise InvalidRequest("model", expected=f"{NAME}[:option=value,…]", got=name)
    for pair in filter(None, tail.split(",")):
        key, _, text = pair.partition("=")
        if key not in kinds:
            raise InvalidRequest("model", expected=f"fake options among {', '.join(kinds)}", got=key)
        try:
            values[key] = kinds[key](text)
        except ValueError as error:
            raise InvalidRequest(f"fake.{key}", expected="a number", got=text) from error
    return FakeOptions(**values)  # type: ignore[arg-type]  # each value has its field's type


class FakeEngine:
    """Stores tokens in place of KV entries, in real pages, so that a wrongly shared page changes the logits.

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
        sleep: Callable[[float], None] | None = time.sleep,
        clock: Callable[[], float] = time.perf_counter,
        duration: Callable[[StepPlan], float] | None = None,
        projectors: Sequence[Projector] = (),
    ) -> None:
        self.options = options or FakeOptions()
        self._table = BlockTable(kv_tokens)
        self._slots = [_UNWRITTEN] * ((self._table.total + 1) * PAGE)  # the token at each position of each page
        self._pages_to_clear: set[int] = set()  # by the next step; until then, they may be copied to a cache tier
        self._sleep = sleep
        self._computing_clock = clock
        self._duration = duration or self._default_duration
        self._logits = functools.lru_cache(_CACHED_CONTEXTS)(self._compute_logits)
        self.states = FakeStates(self._digest, self.options.order, projectors)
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
        if max_len > _CONTEXT_LENGTH:
            raise context_exceeded(max_len, _CONTEXT_LENGTH)
        new_pages = self._table.reserve(session_id, max_len)
        self._pages_to_clear.update(new_pages or ())
        return new_pages is not None

    def admit(self, request: KvRequest) -> int | None:
        if request.max_len > _CONTEXT_LENGTH:
            raise context_exceeded(request.max_len, _CONTEXT_LENGTH)
        admission = self._table.admit(request, make_salt(self._info.numerics_class, request.cache_scope, page=PAGE))
        if admission is None:
            return None
        self._pages_to_clear.update(admission.new_pages)
        held, expected = self.held(request.session_id)[: admission.reused], request.tokens[: admission.reused]
        assert held == tuple(expected), f"{request.session_id} starts on {held}, its tokens are {expected}"
        return admission.reused

    def fork(self, parent_id: str, fork_id: str, length: int, max_len: int) -> bool:
        new_pages = self._table.fork(parent_id, fork_id, length, max_len) if max_len <= _CONTEXT_LENGTH else None
        if new_pages is None:
            return False
        self._pages_to_clear.update(new_pages)
        self._clear_new_pages()  # later, it would erase the copy
        first, count = new_pages[0] * PAGE, length % PAGE
        parent_slots = self._table.slots(parent_id, length - count, length)
        self._slots[first : first + count] = [self._slots[slot] for slot in parent_slots]
        return True

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        if self._table.publish(session_id, tokens, length):
            held = self.held(session_id)[:length]
            assert held == tuple(tokens[:length]), f"{session_id} holds {held}, publishes {tokens[:length]}"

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
        started = self._computing_clock()
        if plan.hidden_spec is not None:
            require_layers(plan.hidden_spec.layers, LAYERS, "layers")
        logits = self.forward(plan)
        drawn = draw(plan, logits, sample_dense)
        if plan.hidden_spec is not None:
            parts = [self.states.hidden(piece, plan.hidden_spec, self.held(piece.session_id)) for piece in plan.slices]
            drawn = replace(drawn, hidden=tuple(parts))
        duration_s = self._duration(plan)
        if self._sleep is not None and duration_s > 0:
            self._sleep(max(0.0, duration_s - (self._computing_clock() - started)))
        return replace(drawn, duration_s=duration_s)

    def check(self) -> None:
        """Do nothing: a fake engine cannot break."""

    def forward(self, plan: StepPlan) -> Tensor:
        """Write a plan's tokens and return float32 logits [rows, vocab] for its ``logit_rows``."""
        self._table.begin(plan)
        self._clear_new_pages()
        rows: list[Tensor] = []
        for piece in plan.slices:
            assert all(0 <= token < self.options.vocab_size for token in piece.tokens), piece.tokens
            pages = self._table.session_pages(piece.session_id).pages
            for position, token in enumerate(piece.tokens, piece.start):
                self._write_token(piece.session_id, position, token)
            ends = [piece.start + row + 1 for row in piece.logit_rows]
            rows += [self.next_logits(self._read(pages, max(0, end - self.options.order), end)) for end in ends]
        self._table.commit(plan)
        return torch.stack(rows) if rows else torch.empty(0, self.options.vocab_size)

    def _write_token(self, session_id: str, position: int, token: int) -> None:
        pages = self._table.session_pages(session_id).pages
        slot = pages[position // PAGE] * PAGE + position % PAGE
        self._slots[slot] = token
        if self._info.features:
            self.states.write(slot, self._read(pages, max(0, position + 1 - self.options.order), position + 1))

    def next_logits(self, tokens: list[int] | tuple[int, ...]) -> Tensor:
        """Return the float32 logits [vocab] of the token after ``tokens``."""
        return self._logits(tuple(tokens[-self.options.order :]))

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
        slots: list[int] = []
        for page in pages[start // PAGE : (end + PAGE - 1) // PAGE]:
            slots += self._slots[page * PAGE : (page + 1) * PAGE]
        tokens = tuple(slots[start % PAGE : start % PAGE + end - start])
        assert len(tokens) == end - start, (pages, start, end)
        assert _UNWRITTEN not in tokens, (pages, start, end, tokens)
        return tokens

    def _clear_new_pages(self) -> None:
        while self._pages_to_clear:
            page = self._pages_to_clear.pop()
            self._slots[page * PAGE : (page + 1) * PAGE] = [_UNWRITTEN] * PAGE

    def _default_duration(self, plan: StepPlan) -> float:
        return (self.options.step_ms + self.options.row_ms * plan.rows) / 1e3

    def _compute_logits(self, context: tuple[int, ...]) -> Tensor:
        options = self.options
        logits = self._noise("table", context)
        if options.quality < 1:
            logits = options.quality * logits + (1 - options.quality) * self._noise("draft", context)
        logits = logits * options.spread
        if options.vocab_size == VOCAB_SIZE:  # readable, so that stop strings have something to match
            logits = torch.where(_TEXT, logits, logits - 4 * options.spread - 8)
            logits[IM_START] = -torch.inf
        eos = options.eos_token_id
        if options.eos <= 0:
            logits[eos] = _NEVER
        elif options.eos >= 1:
            logits[eos] = logits.amax() + 50
        else:
            logits[eos] = self._eos_logit(context, logits)
        return logits

    def _eos_logit(self, context: tuple[int, ...], logits: Tensor) -> Tensor:
        """Make EOS nearly certain after a fraction ``eos`` of contexts, and impossible after the others.

        Greedy and sampled outputs then end equally often, and a draft model predicts the end as well as its target.
        """
        draw = int.from_bytes(self._digest("eos", context)[:8], "big") / 2**64
        return logits.amax() + 50 if draw < self.options.eos else logits.new_tensor(_NEVER)

    def _noise(self, stream: str, context: tuple[int, ...]) -> Tensor:
        """Standard normal float32 [vocab], a function of (seed, stream, context)."""
        seed = int.from_bytes(self._digest(stream, context)[:8], "big") >> 1
        return torch.randn(self.options.vocab_size, generator=torch.Generator().manual_seed(seed))

    def _digest(self, stream: str, context: tuple[int, ...]) -> bytes:
        return hashlib.sha256(repr((self.options.seed, stream, context)).encode()).digest()

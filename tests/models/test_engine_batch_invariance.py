"""Batch invariance: a token's logits are bitwise independent of the rest of the batch and of prefill chunking."""

from collections.abc import Iterator
from dataclasses import replace

import pytest
import torch
import transformers
from paceline.engine.interface import Scores, Slice
from paceline.engine.sampling.logprobs import compute_logprobs
from paceline.engine.torch_engine import TorchEngine
from torch import Tensor

from tests.models.engine_tiny import COMMON, configs, greedy_slice, plan, random_tokens, tiny_engine

pytestmark = pytest.mark.multithreaded

LENGTH = 290  # three KV blocks of 128
DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}
TOKENS = random_tokens(1, LENGTH)
BATCH_SIZES = (2, 3, 5, 9, 16, 20)


KERNELS = ("native", "torch")
ENGINES = [f"{arch}-{dtype}-{backend}" for arch in configs() for dtype in DTYPES for backend in KERNELS]


ENGINES += ["llama-bfloat16-mixed", "qwen3-bfloat16-mixed"]
ENGINES += ["llama-bfloat16-native-int8", "qwen3-bfloat16-native-int4", "odd-bfloat16-mixed-int4"]
ENGINES += ["llama-bfloat16-native-int4", "gpt2-bfloat16-torch-int8", "llama-float32-native-int4"]
ENGINES += ["llama-bfloat16-native-w8a8", "gpt2-bfloat16-torch-w8a8"]
ENGINES += ["smollm3-bfloat16-native"]
CONFIGS = configs() | {"smollm3": transformers.SmolLM3Config(**COMMON, no_rope_layers=[0, 1])}


@pytest.fixture(scope="module", params=ENGINES)
def engine(request: pytest.FixtureRequest) -> TorchEngine:
    arch, dtype, backend, weights = (request.param + "-").split("-")[:4]
    return tiny_engine(
        CONFIGS[arch], DTYPES[dtype], native=backend != "torch", native_matmul=backend != "mixed", weights=weights
    )


@pytest.fixture(scope="module")
def reference(engine: TorchEngine) -> Tensor:
    """The logits of TOKENS from a single prefill on an idle engine, with shape [LENGTH, vocab]."""
    assert engine.reserve("reference", LENGTH)
    logits = engine.forward(plan(greedy_slice("reference", 0, TOKENS)))
    engine.free("reference")
    return logits


@pytest.fixture
def session(engine: TorchEngine) -> str:
    engine.free("session")
    assert engine.reserve("session", LENGTH + 16)
    return "session"


def prefill(engine: TorchEngine, session_id: str, length: int, tokens: tuple[int, ...] = TOKENS) -> None:
    assert engine.forward(plan(greedy_slice(session_id, 0, tokens[:length], 0))).shape[0] == 0


def test_decode_matches_prefill(engine: TorchEngine, reference: Tensor, session: str) -> None:
    for begin, end in ((0, 20), (120, 136), (250, 262)):
        if begin:
            prefill(engine, session, begin)
        rows = [
            engine.forward(plan(greedy_slice(session, position, TOKENS[position : position + 1])))
            for position in range(begin, end)
        ]
        assert torch.equal(torch.cat(rows), reference[begin:end])


@pytest.mark.parametrize("sizes", [(1, 16, 15, 17, 241), (7, 100, 3, 128, 52), (289, 1), (33,) * 8 + (26,)])
def test_chunked_prefill_matches_a_single_prefill(
    engine: TorchEngine, reference: Tensor, session: str, sizes: tuple[int, ...]
) -> None:
    assert sum(sizes) == LENGTH
    rows, start = [], 0
    for size in sizes:
        rows.append(engine.forward(plan(greedy_slice(session, start, TOKENS[start : start + size]))))
        start += size
    assert torch.equal(torch.cat(rows), reference)


def test_logits_are_independent_of_draft_length_and_rollback(
    engine: TorchEngine, reference: Tensor, session: str
) -> None:
    start = 118
    prefill(engine, session, start)
    for length in range(1, 20):  # the correct token, then wrong drafts that the next step rolls back
        drafts = TOKENS[start : start + 1] + random_tokens(length, length)
        logits = engine.forward(plan(greedy_slice(session, start, drafts)))
        assert torch.equal(logits[0], reference[start]), length
        start += 1


@pytest.fixture(scope="class")
def neighbours(engine: TorchEngine) -> Iterator[list[Slice]]:
    """The next slices of other sessions with histories of various lengths, which are prefilled once per engine."""
    slices = []
    for index in range(max(BATCH_SIZES) - 1):
        other, history = f"other{index}", 37 * index + 1
        assert engine.reserve(other, history + 24)
        prefill(engine, other, history, random_tokens(100 + index, history))
        slices.append(greedy_slice(other, history, random_tokens(index, 1 + 5 * index % 23)))
    yield slices
    for neighbour in slices:
        engine.free(neighbour.session_id)


class TestWithNeighbours:
    @pytest.mark.parametrize("batch_size", BATCH_SIZES)
    def test_logits_are_independent_of_batch_size_and_position(
        self, engine: TorchEngine, reference: Tensor, session: str, *, neighbours: list[Slice], batch_size: int
    ) -> None:
        start, slices = 130, neighbours[: batch_size - 1]
        prefill(engine, session, start)
        for batch_index in {0, batch_size // 2, batch_size - 1}:
            own_slice = greedy_slice(session, start, TOKENS[start : start + 5])
            row_offset = sum(len(other.tokens) for other in slices[:batch_index])
            logits = engine.forward(plan(*slices[:batch_index], own_slice, *slices[batch_index:]))
            assert torch.equal(logits[row_offset : row_offset + 5], reference[start : start + 5]), batch_index


def test_stale_data_in_reused_kv_pages_has_no_effect(engine: TorchEngine, reference: Tensor) -> None:
    engine.free("session")
    assert engine.reserve("poison", 1000)
    allocation = engine._table.session_pages("poison")  # fill them with NaN, as a model that overflowed would
    for tensor in (*engine._store.keys, *engine._store.values):
        tensor[allocation.pages] = torch.nan
    engine.free("poison")
    assert engine.reserve("session", LENGTH)
    assert torch.equal(engine.forward(plan(greedy_slice("session", 0, TOKENS))), reference)
    engine.free("session")
    engine.check_integrity()


def test_logits_are_independent_of_the_attention_memory_budget(
    engine: TorchEngine, reference: Tensor, session: str
) -> None:
    layout = engine._layout
    engine._layout = replace(layout, max_blocks=4)
    try:
        assert torch.equal(engine.forward(plan(greedy_slice(session, 0, TOKENS))), reference)
    finally:
        engine._layout = layout


@pytest.mark.parametrize("native", [True, False])
def test_decode_matches_prefill_in_long_contexts(native: bool) -> None:
    engine = tiny_engine(configs()["llama"], torch.bfloat16, native=native)
    tokens = random_tokens(2, 700)
    for session_id in ("whole", "pieces"):
        assert engine.reserve(session_id, 700)
    expected = engine.forward(plan(greedy_slice("whole", 0, tokens)))
    prefill(engine, "pieces", 380, tokens)
    for position in (*range(380, 390), *range(508, 516), *range(636, 644)):
        chunk = tokens[engine._table.session_pages("pieces").length : position]
        if chunk:
            engine.forward(plan(greedy_slice("pieces", position - len(chunk), chunk, 0)))
        assert torch.equal(
            engine.forward(plan(greedy_slice("pieces", position, tokens[position : position + 1])))[0],
            expected[position],
        ), position


def test_prompt_logprobs_are_batch_invariant(engine: TorchEngine, reference: Tensor, session: str) -> None:
    """Prompt logprobs come from bitwise identical logits, wherever their rows are in the batch."""
    chunk = replace(greedy_slice(session, 0, TOKENS[:20], 0), scored=TOKENS[1:21])
    assert torch.equal(engine.forward(plan(chunk)), reference[:20])
    last = replace(greedy_slice(session, 20, TOKENS[20:30], 3), scored=TOKENS[21:26], logprobs=2)
    engine.free("beside")
    assert engine.reserve("beside", 16)
    logits = engine.forward(plan(greedy_slice("beside", 0, TOKENS[:2]), last))
    assert torch.equal(logits, torch.cat((reference[:2], reference[20:25], reference[27:30])))
    assert engine.reserve("beside", 16)
    other_scores, own_scores = engine.step(plan(greedy_slice("beside", 0, TOKENS[:2]), last)).scores
    assert other_scores == Scores()
    assert own_scores.prompt == tuple(compute_logprobs(reference[20 + i], TOKENS[21 + i], 0) for i in range(5))
    sampled = reference[27:30].argmax(dim=1).tolist()
    assert own_scores.samples == tuple(compute_logprobs(reference[27 + i], token, 2) for i, token in enumerate(sampled))

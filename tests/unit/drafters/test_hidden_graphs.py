"""As graphs of fixed shapes, hidden-state drafters propose what their CPU backends propose."""

import random
from dataclasses import replace
from functools import cache

import pytest
import torch
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.hidden.attention import attend_blocks
from paceline.drafters.hidden.drafter import ContextDrafter, ServedNetwork
from paceline.drafters.hidden.eagle.backend import EagleBackend
from paceline.drafters.hidden.loading import serve_on_gpu
from paceline.drafters.hidden.paged_cache import TILE_TOKENS, PagedContextCache
from paceline.drafters.hidden.step_sampler import StepSampler
from paceline.drafters.hidden.torch_backend import TorchBlockBackend
from paceline.drafters.interface import DraftRequest
from paceline.drafters.logits_processing import DraftProcessors
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.sampling.sampler import NO_TOKEN, Row, sample

from tests.support.frozen_graphs import FrozenCapture
from tests.support.operators import OperatorLog
from tests.unit.drafters.eagle_kit import small_eagle
from tests.unit.drafters.hidden_kit import CONFIG, VOCAB, assert_same_proposals, dflash, small_drafter
from tests.unit.drafters.test_hidden_drafter import features, noise, session

CPU = torch.device("cpu")
CAPACITY = 4 * TILE_TOKENS
NETWORKS = {"dspark": small_drafter, "dflash": lambda: small_drafter(dflash()), "eagle3": small_eagle}
SEEDED = SamplingParams(0.8, seed=2**63 + 1, max_tokens=2000)
# The first context length and the parameters of each session. Only the last one is sampled on the host.
SESSIONS = {
    "a": (TILE_TOKENS - 3, replace(SEEDED, temperature=0.0)),
    "b": (1, SEEDED),
    "c": (TILE_TOKENS + 50, replace(SEEDED, top_p=0.8)),
    "d": (14, replace(SEEDED, verification_mode=VerificationMode.REJECTION)),
}


def make_drafter(network, backend, step_sampler=None):
    served = ServedNetwork(network, backend, projector="p", model_id="m", step_sampler=step_sampler)
    return ContextDrafter(served, DraftProcessors(vocab_size=VOCAB, eos=(2,)), clock=lambda: 0.0)


@cache
def graphed(kind):
    network = NETWORKS[kind]()
    return make_drafter(network, *serve_on_gpu(network, CAPACITY, FrozenCapture(), max_sessions=len(SESSIONS)))


def rounds(drafter, batches):
    """Yield the proposals of each batch of sessions, whose contexts grow by a few positions per round."""
    rng = random.Random(0)
    states = {name: noise(400, seed).bfloat16() for seed, name in enumerate(SESSIONS)}
    for name, (_, params) in SESSIONS.items():
        drafter.open(session(name, prompt_len=1, tokens=rng.choices(range(3, VOCAB), k=401), sampling=params))
    for batch in batches:
        ends = {name: max(SESSIONS[name][0], drafter.length(name) + rng.randint(1, 4)) for name in batch}
        drafter.feed([features(drafter.length(name), end, name, states[name]) for name, end in ends.items()])
        yield drafter.propose([DraftRequest(name, end + 1, rng.randint(2, 5)) for name, end in ends.items()])


@pytest.mark.parametrize("kind", NETWORKS)
def test_drafts_equal_the_cpu_backends_as_batches_and_contexts_change(kind):
    network = NETWORKS[kind]()
    reference = make_drafter(network, (EagleBackend if kind == "eagle3" else TorchBlockBackend)(network, CAPACITY))
    batches = ["abcd", "cab", "a", "ba", "dca", "b", "bdca", "abc"]
    for actual, expected in zip(rounds(graphed(kind), batches), rounds(reference, batches), strict=True):
        assert all(proposal.tokens for proposal in expected)
        assert_same_proposals(actual, expected)


@pytest.mark.parametrize("kind", NETWORKS)
def test_layers_and_sampling_run_only_inside_graphs(kind):
    proposals = rounds(graphed(kind), ["abc", "a", "ab", "abc"])
    next(proposals)  # long prompts are appended eagerly
    with OperatorLog() as operators:
        assert all(proposal.tokens for batch in proposals for proposal in batch)
    names = {name for name, _ in operators.calls}
    assert "copy_" in names
    assert not names & {"rsqrt", "cos", "matmul", "argmax", "topk", "sort"}


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.bfloat16, 3e-2)])
@pytest.mark.parametrize("block", [1, 4])
def test_tiled_attention_equals_the_reference_beside_nan_in_other_and_former_sessions(block, dtype, tolerance):
    lengths = {"nan": 5, "empty": 0, "short": 3, "full": TILE_TOKENS, "long": 2 * TILE_TOKENS + 1}
    table = BlockTable(CAPACITY)
    paged = PagedContextCache(table, CONFIG, 1, dtype, CPU)
    contexts = {}
    for name, length in {"former": CAPACITY - block, **lengths}.items():
        contexts[name] = torch.randn(length, 1, 2, 2, 8, dtype=dtype) * (torch.nan if name in ("former", "nan") else 1)
        table.reserve(name, length + block)
        paged.write(paged.locate([(name, 0, length)])[1], contexts[name])
        table.free("former")
    inputs = [torch.randn(len(lengths), block, heads, 8, dtype=dtype) for heads in (4, 2, 2)]
    attend = paged.attention(paged.tiles(lengths.items()), torch.tensor(list(lengths.values())))
    actual = attend(0, *(rows.flatten(0, 1) for rows in inputs))
    expected = [
        attend_blocks(*rows, contexts[name][:, 0].unbind(1), block=block)
        for name, *rows in zip(lengths, *inputs, strict=True)
    ]
    torch.testing.assert_close(actual, torch.cat(expected), atol=tolerance, rtol=0, equal_nan=True)


@pytest.mark.parametrize("capacity", [1024, 5000, 65536])
def test_every_batch_of_a_full_cache_has_a_graph(capacity):
    for num_sessions in (1, 2, 3, 17, 64):
        table = BlockTable(capacity)
        paged = PagedContextCache(table, CONFIG, 1, torch.float32, CPU)
        contexts = {}
        for index in reversed(range(num_sessions)):  # all but one session waste most of a tile
            contexts[str(index)] = 1 if index else table.free_tokens
            assert table.reserve(str(index), contexts[str(index)]) is not None
        num_tiles = len(paged.tiles(contexts.items()))
        assert any(
            num_sessions <= size < 2 * num_sessions and num_tiles <= most for size, most in paged.graph_shapes(64)
        )


@pytest.mark.parametrize("stride", [1, 2, 5])
@torch.inference_mode()
def test_each_sampler_graph_gives_the_targets_tokens_within_the_draft_vocabulary(stride):
    vocab_size, capture = 3000, FrozenCapture()
    target_ids = torch.arange(0, vocab_size, stride)
    sampler = StepSampler(target_ids, vocab_size)
    sampler.capture(capture, 2, torch.bfloat16)
    filters = [{"temperature": 0.0, "top_p": 0.5}, {"min_p": 0.1}, {"top_k": 7}, {"top_k": 2000}, {"top_p": 0.7}]
    for position, pair in enumerate((first, second) for first in filters for second in filters):
        rows = [Row(replace(SEEDED, **options), position, choice) for choice, options in enumerate(pair)]
        logits = torch.randn(2, len(target_ids)).bfloat16()
        full = torch.full((2, vocab_size), -torch.inf).index_copy_(1, target_ids, logits.float())
        expected = sample(full, [replace(row, position=position + 3) for row in rows])
        capture.num_replays = 0
        assert sampler.begin(rows)(3, logits).tolist() == expected.tolist()
        assert capture.num_replays == 1
    logits[0, 5] = torch.nan
    assert sampler.begin(rows)(3, logits).tolist() == [NO_TOKEN, expected[1]]

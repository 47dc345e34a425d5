"""A draft model on vLLM drafts what transformers would, in steps that get full CUDA graphs."""

import random
from contextlib import contextmanager
from dataclasses import replace

import pytest
import torch
import transformers
from paceline.common.config.draft import DraftConfig
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams
from paceline.draft.engines import load_draft_engine
from paceline.drafters.interface import DraftRequest
from paceline.drafters.model import ModelDrafter
from paceline.drafters.translation.drafter import TranslatingDrafter
from paceline.drafters.translation.translator import Translator
from paceline.engine.interface import DraftSequence
from paceline.engine.kv_cache.pages import KvRequest
from vllm.config import CUDAGraphMode

from bench.vllm_engine.gpu.draft_paths import time_steps
from tests.unit.draft.draft_kit import session
from tests.unit.draft.tree_kit import Trees, continuations, paths_of
from tests.unit.drafters.translation.kit import propose, random_text, tokenizer_files
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.graphs import h100_dispatcher
from tests.vllm.kit import TINY, K, reference_tokens, save_tiny
from tests.vllm.standins import attention

GREEDY = SamplingParams(temperature=0.0, max_tokens=400, ignore_eos=True)
SEEDED = replace(GREEDY, temperature=0.9, top_p=0.95, seed=11)
BIASED = replace(SEEDED, logit_bias=((7, 4.0),))  # takes the step with the full sampler
PAGE = 32
SIZES = ("--max-num-seqs", "--kv-cache-memory-bytes")  # left to the draft worker
ARGS = (*(arg for arg in CPU_ARGS if not arg.startswith(SIZES)), f"--block-size={PAGE}")


def load(folder, *args, name="vllm", **settings):
    engine = {"name": name, "model": str(folder), "dtype": "float32", "kv_tokens": 20_000, **settings}
    vllm = {} if name == "native" else {"args": (*ARGS, *args)}
    return load_draft_engine(DraftConfig(engine={**engine, "vllm": vllm}), print)[0]


@contextmanager
def opened(drafter, cases):
    """``cases`` are (prompt length, sampling)."""
    states = [
        session(f"s{index}", random.Random(index).choices(range(200), k=length), sampling=sampling, choice=index % 3)
        for index, (length, sampling) in enumerate(cases)
    ]
    for state in states:
        drafter.open(state)
    while drafter.prefill_pending:
        drafter.prefill()
    try:
        yield states
    finally:
        for state in states:
            drafter.close(state.session_id)


def expected(model, state, count, outcome=()):
    params = replace(state.sampling, max_tokens=count)
    tokens = [*state.tokens, *outcome]
    return tuple(reference_tokens(model, tokens, params, choice=state.choice, prompt_len=state.prompt_len))


def run_rounds(drafter, states, num_rounds, model=None, k=K):
    """Accept every number of drafts in turn, and compare the drafts with the model's if it is given."""
    for round_index in range(num_rounds):
        proposals = drafter.propose([DraftRequest(state.session_id, len(state.tokens), k) for state in states])
        for index, (state, proposal) in enumerate(zip(states, proposals, strict=True)):
            assert len(proposal.tokens) == k
            assert model is None or proposal.tokens == expected(model, state, k)
            state.tokens += [*proposal.tokens[: k - (index + round_index) % (k + 1)], round_index]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("draft")


@pytest.fixture(scope="module")
def model(folder):
    return save_tiny(folder)


@pytest.fixture(scope="class")
def engine(folder, model):
    engine = load(folder)
    yield engine
    engine.core.shutdown()


class TestDefaultSizes:
    def test_drafts_equal_transformers_across_rollbacks_and_page_ends(self, engine, model):
        drafter = ModelDrafter(engine)
        cases = [(1, SEEDED), (PAGE - 3, GREEDY), (2 * PAGE - 6, SEEDED), (PAGE, BIASED)]
        with opened(drafter, cases) as states:
            run_rounds(drafter, states, K + 1, model)
        with opened(drafter, cases) as states:  # now from the prefix cache
            states[1].tokens += range(20)  # committed without drafts
            run_rounds(drafter, states, 1, model)
        assert engine.num_used_kv_tokens == 0
        assert 20_000 <= engine.info.kv_tokens < 21_000

    def test_make_gpu_times_both_paths_and_frees_their_pages(self, engine):
        requests, *seconds = time_steps(engine, engine.draft_loop(), requests=2, context_tokens=150, repeats=1)
        assert (requests, engine.num_used_kv_tokens) == (2, 0)
        assert min(seconds) > 0

    def test_prefixes_are_shared_only_within_a_tenant(self, engine):
        drafter = ModelDrafter(engine)
        with opened(drafter, [(PAGE + 2, GREEDY)]) as [state]:
            propose(drafter, state, 1)
        for tenant, num_cached in ((state.tenant, PAGE), ("other", 0)):
            assert engine.admit(KvRequest("next", state.tokens, 2 * PAGE, tenant)) == num_cached
            engine.free("next")

    def test_the_start_up_check_notices_decodes_that_miss_earlier_rows(self, engine, monkeypatch):
        def store_only_prefills(key, value, key_cache, value_cache, slots, *_, **options):
            if slots[0] % PAGE == 0:
                attention.store(key, value, key_cache, value_cache, slots)

        monkeypatch.setattr("vllm._cpu_ops.cpu_attn_reshape_and_cache", store_only_prefills)
        with pytest.raises(FloatingPointError, match="differ from a prefill"):
            engine.check()

    def test_confidences_are_the_highest_probabilities(self, engine, model):
        assert engine.reserve("c", PAGE)
        result = engine.draft_loop().run([DraftSequence("c", SEEDED, 3, 0, 0, [4, 5, 6])], [K])
        engine.free("c")
        logits = model(torch.tensor([[4, 5, 6, *result.tokens[0][:-1]]])).logits[0, 2:]
        assert result.confidences[0] == pytest.approx(logits.softmax(1).amax(1).tolist(), abs=1e-3)

    @pytest.mark.quick
    def test_trees_equal_transformers_across_commits_and_page_ends(self, engine, model):
        trees = Trees(ModelDrafter(engine))
        num_branches = 0
        with opened(trees.drafter, [(PAGE - 4, GREEDY), (PAGE + 14, SEEDED)]) as states:
            for state in states:
                trees.request(state)
            for _ in range(4):
                latest = trees.grow(4)
                for state in states:
                    for committed, drafts in continuations(latest[state.session_id]):
                        assert drafts == expected(model, state, len(drafts), committed)
                        num_branches += bool(committed)
                    state.tokens += paths_of(latest[state.session_id])[-1]
        assert num_branches > 2
        assert engine.num_used_kv_tokens == 0

    @pytest.mark.parametrize("sampling", [GREEDY, SEEDED, BIASED])
    def test_translated_drafts_equal_the_native_engines(self, engine, folder, sampling):
        translator = Translator(tokenizer_files("gpt2", merges=0), tokenizer_files("llama3", 1))
        text = translator.target.encode(random_text(random.Random(0), 20).encode())

        def drafts(on):
            drafter, state = TranslatingDrafter(on, translator), session(tokens=text[:-3], sampling=sampling)
            drafter.open(state)
            for token in text[-3:]:
                yield (tokens := propose(drafter, state, 3).tokens)
                state.tokens += [*tokens[:1], token]
            drafter.close(state.session_id)

        native = list(drafts(load(folder, name="native")))
        assert any(native)
        assert list(drafts(engine)) == native

    @pytest.mark.parametrize(("num_sessions", "k"), [(1, K), (16, 2), (256, 1)])
    def test_an_h100_would_run_every_decode_step_as_a_full_graph(self, engine, monkeypatch, num_sessions, k):
        drafter, h100 = ModelDrafter(engine), h100_dispatcher(engine.core.vllm_config)
        manager = engine.core.model_executor.driver_worker.model_runner.cudagraph_manager
        dispatch, modes = manager.dispatch, []

        def record(*args, **kwargs):
            modes.append(h100.dispatch(*args, **kwargs).cg_mode)
            return dispatch(*args, **kwargs)

        monkeypatch.setattr(manager, "dispatch", record)
        with opened(drafter, [(2, GREEDY)] * num_sessions) as states:
            assert set(modes) == {CUDAGraphMode.PIECEWISE}  # the prefill
            modes.clear()
            run_rounds(drafter, states, k + 1, k=k)
        assert modes == [CUDAGraphMode.FULL] * k * (k + 1)


def test_the_start_up_check_passes_with_a_real_model_in_bfloat16():
    engine = load("demo", "--dtype=bfloat16", "--max-num-seqs=8", kv_tokens=512)
    engine.core.shutdown()
    assert engine.info.numerics["dtype"] == "bfloat16"


def test_sessions_may_outnumber_vllms_requests(folder, model):
    engine = load(folder, "--max-num-seqs=2")
    try:
        drafter = ModelDrafter(engine)
        with opened(drafter, [(5, SEEDED), (9, GREEDY), (3, SEEDED)]) as states:
            run_rounds(drafter, states, 2, model)
    finally:
        engine.core.shutdown()


def test_a_recurrent_model_is_unsupported(tmp_path):
    sizes = {"vocab_size": TINY["vocab_size"], "hidden_size": 64, "num_heads": 2, "n_groups": 1, "num_hidden_layers": 1}
    save_tiny(tmp_path, transformers.Mamba2Config(**sizes))
    with pytest.raises(InvalidRequest, match="cannot be rolled back"):
        load(tmp_path)


@pytest.mark.parametrize("argument", ["-tp=2", "--no-such-flag", '--speculative-config={"method":"mtp"}'])
def test_a_wrong_argument_is_no_reason_to_fall_back(folder, model, argument):
    with pytest.raises(InvalidRequest, match=r"engine\.vllm\.args"):
        load(folder, argument, name="auto", device="cuda")

"""Model families and tensor parallelism: tiny random float32 models must give transformers' tokens."""

import json
import random
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from itertools import count

import psutil
import pytest
import transformers
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import SamplingParams
from paceline.engine import round_probe
from paceline.engine.fake.tokenizer import VOCAB_SIZE
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.round_engine import BatchUpdate, Grant, NewRequest
from paceline.vllm_adapter import loading

from tests.support.waiting import PATIENCE_S
from tests.vllm.kit import TINY, K, reference_tokens, save_tiny, verifier_config

BLOCK_SIZE = 32
FILLER = VOCAB_SIZE - 1
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 32}
MIXTURE_OF_EXPERTS = transformers.Qwen3MoeConfig(**TINY, **EXPERTS, num_experts=4, head_dim=32)
DEEPSEEK = transformers.DeepseekV3Config(
    **{**TINY, "num_key_value_heads": 4},
    **EXPERTS,
    n_routed_experts=8,
    scoring_func="sigmoid",  # these two are in DeepSeek's checkpoints, and only vLLM reads them
    topk_method="noaux_tc",
    n_group=2,
    topk_group=1,
    first_k_dense_replace=1,
    q_lora_rank=32,
    kv_lora_rank=512,  # vLLM's CPU backend accepts only the real latent and RoPE sizes
    qk_rope_head_dim=64,
    qk_nope_head_dim=32,
    v_head_dim=32,
)
GATED_DELTA_NET = transformers.Qwen3NextConfig(
    **{**TINY, "num_hidden_layers": 2},
    **EXPERTS,
    num_experts=4,
    shared_expert_intermediate_size=32,
    layer_types=["linear_attention", "full_attention"],
    head_dim=32,
    linear_num_key_heads=1,
    linear_num_value_heads=2,
    linear_key_head_dim=16,
    linear_value_head_dim=16,
)
MAMBA2 = transformers.GraniteMoeHybridConfig(
    **{**TINY, "num_hidden_layers": 2},
    layer_types=["linear_attention", "full_attention"],
    num_local_experts=0,
    shared_intermediate_size=32,
    mamba_expand=1,
    mamba_n_heads=4,
    mamba_d_state=16,
    mamba_chunk_size=16,
)
MULTIMODAL = transformers.Idefics3Config(
    text_config=transformers.LlamaConfig(**TINY),
    vision_config={"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1},
    pad_token_id=None,
)

# A script has one entry per step after the prefill: a string of correct (+) and wrong (x) drafts, or HOLD.
HOLD = None
RAGGED_SCRIPTS = (
    ("++++", "", HOLD, "+x++", "++", "x", "+++x"),
    ("++x+", "", "+", HOLD, HOLD, "++++", ""),
    (HOLD, "", "x+++", "+++", "", "+x", "++"),
)

request_ids = count()


@dataclass
class Session:
    opening: SessionOpen
    expected: list[int]  # the prompt and transformers' output
    tokens: list[int]
    script: list[str | None]
    request_id: int = field(default_factory=lambda: next(request_ids))
    num_outputs: int = 0
    spare: list[int] = field(default_factory=list)  # tokens after an accepted filler, which serve the next rounds

    def new_request(self):
        return NewRequest(
            self.request_id, self.tokens, len(self.tokens), replace(self.opening.sampling, ignore_eos=True)
        )

    def next_grant(self):
        marks = self.script[0] if self.is_prefilled else ""
        correct = self.expected[len(self.tokens) :]
        drafts = [(token + (mark == "x")) % VOCAB_SIZE for token, mark in zip(correct, marks, strict=False)]
        return Grant(self.request_id, self.num_outputs + 1, position=len(self.tokens), drafts=tuple(drafts))

    @property
    def is_prefilled(self):
        return len(self.tokens) > len(self.opening.tokens)

    @property
    def is_held(self):
        return self.is_prefilled and self.script[0] is HOLD

    def commit(self, tokens, width):
        marks = self.script.pop(0) if self.is_prefilled else ""
        num_tokens = len(marks.partition("x")[0]) + 1
        assert width >= len(marks)
        assert list(tokens[:num_tokens]) == self.expected[len(self.tokens) :][:num_tokens]
        self.tokens += tokens[:num_tokens]
        self.spare = list(tokens[num_tokens:])
        assert not self.spare or tokens[num_tokens - 1] == FILLER


def open_session(model, prompt, script, temperature, filler_bias=-100.0):
    """By default the filler is never sampled, because the round after an accepted one verifies no drafts."""
    params = SamplingParams(
        temperature,
        top_p=0.95,
        seed=len(prompt),
        max_tokens=1 + len(script) * (K + 1),
        logit_bias=((FILLER, filler_bias),),
    )
    opening = SessionOpen("", 0, "", tuple(prompt), len(prompt), params)
    return Session(opening, [*prompt, *reference_tokens(model, prompt, params)], list(prompt), list(script))


def random_prompt(length):
    return random.Random(length).choices(range(256), k=length)


def run(engine, sessions):
    """Follow the sessions' scripts. One session joins per step, so that prefills share steps with verifications."""
    by_id = {session.request_id: session for session in sessions}
    engine.update(BatchUpdate(added=[session.new_request() for session in sessions]))
    for step_id in range(64):
        grants = []
        for session in [session for session in sessions[: step_id + 1] if session.script]:
            if session.is_held:
                session.script.pop(0)
            elif session.spare:
                session.commit(session.spare, 0)
            else:
                grants.append(session.next_grant())
        engine.update(BatchUpdate(grants=grants))
        result = engine.step()
        assert not result.failures
        for request_id, tokens, width in zip(result.request_ids, result.tokens, result.widths, strict=True):
            if tokens:
                by_id[request_id].num_outputs += 1
                by_id[request_id].commit(tokens, width)
        if not any(session.script for session in sessions):
            engine.update(BatchUpdate(closed=list(by_id)))
            engine.step()
            return
    pytest.fail("the engine stopped scheduling a request")


def run_ragged_batch(engine, model):
    """Greedy and seeded requests with different numbers of drafts, which cross the end of a KV block."""
    prompts = map(random_prompt, (BLOCK_SIZE - 9, BLOCK_SIZE - 4, 7))
    run(engine, [open_session(model, *case) for case in zip(prompts, RAGGED_SCRIPTS, (0.0, 0.9, 1.3), strict=True)])


@contextmanager
def serve(folder, config, *args):
    model = save_tiny(folder, config)
    for name, weight in model.named_parameters():
        if name.endswith("A_log"):  # as initialised, a recurrent state decays within a token and barely matters
            weight.data.fill_(-3.0)
    model.save_pretrained(folder)
    with closing(loading.start(verifier_config(folder, *args), LocalModel(folder, "tiny"))) as engine:
        yield engine, model


@pytest.mark.parametrize("config", [MIXTURE_OF_EXPERTS, DEEPSEEK], ids=["mixture_of_experts", "deepseek_mla"])
def test_a_model_family_gives_transformers_tokens(tmp_path, config):
    with serve(tmp_path, config) as (engine, model):
        run_ragged_batch(engine, model)


def test_suppressed_tokens_are_masked_for_greedy_and_sampled_requests(tmp_path):
    model = save_tiny(tmp_path)
    always, at_start = list(range(0, 256, 2)), list(range(200))
    generation = {"suppress_tokens": [*always, 10**6], "begin_suppress_tokens": at_start}
    (tmp_path / "generation_config.json").write_text(json.dumps(generation))

    def mask(_module, _inputs, logits):
        is_prefill = logits.shape[1] > 1
        logits[..., always + at_start if is_prefill else always] = -float("inf")

    model.lm_head.register_forward_hook(mask)
    with closing(loading.start(verifier_config(tmp_path), LocalModel(tmp_path, "tiny"))) as engine:
        run_ragged_batch(engine, model)
        # vLLM skips all processors for a batch of such requests, unless one asks for them.
        prompt, params = random_prompt(9), SamplingParams(0.0, max_tokens=9)
        opening = SessionOpen("", 0, "", tuple(prompt), len(prompt), params)
        run(engine, [Session(opening, [*prompt, *reference_tokens(model, prompt, params)], prompt, ["+++", "+++"])])


def test_a_multimodal_checkpoint_serves_text_without_its_processor(tmp_path):
    """vLLM gets no tokenizer, so it would fail if it built the image processor."""
    model = save_tiny(tmp_path, MULTIMODAL, transformers.AutoModelForImageTextToText)
    with closing(loading.start(verifier_config(tmp_path), LocalModel(tmp_path, "tiny"))) as engine:
        assert engine.core.vllm_config.model_config.is_multimodal_model
        run_ragged_batch(engine, model)


def test_two_tensor_parallel_ranks_give_transformers_tokens(tmp_path):
    others = set(psutil.Process().children())
    with serve(tmp_path, MIXTURE_OF_EXPERTS, "--tensor-parallel-size=2") as (engine, model):
        ranks = [child for child in psutil.Process().children() if child not in others and "Worker" in child.name()]
        assert len(ranks) == 2
        run_ragged_batch(engine, model)
    assert not psutil.wait_procs(ranks, timeout=PATIENCE_S)[1]


class TestHybrids:
    """A recurrent state cannot be truncated like a KV cache: the next step must pick the last accepted token's."""

    @pytest.fixture(
        scope="class",
        params=[(GATED_DELTA_NET, "--enable-prefix-caching"), (MAMBA2, "--no-enable-prefix-caching")],
        ids=["gated_delta_net", "mamba2"],
    )
    @classmethod
    def hybrid(cls, request, tmp_path_factory):
        with serve(tmp_path_factory.mktemp("hybrid"), *request.param, f"--block-size={BLOCK_SIZE}") as (engine, model):
            assert engine.core.vllm_config.cache_config.block_size == BLOCK_SIZE  # vLLM raises it for a larger state
            yield engine, model

    @pytest.mark.parametrize("max_padded_rows", [0, 64], ids=["ragged", "padded"])
    def test_the_state_rolls_back(self, hybrid, max_padded_rows):
        engine, model = hybrid
        engine.widths.max_padded_rows = max_padded_rows
        run_ragged_batch(engine, model)

    def test_the_start_up_probe_finds_the_state_after_accepted_drafts(self, hybrid):
        engine, _ = hybrid
        engine.widths.max_padded_rows = 0
        round_probe.check_state_after_drafts(engine)

    def test_a_shorter_round_may_end_in_an_earlier_block(self, hybrid):
        """With prefix caching the state lives in the last row's block. With a constant K, that never moves back."""
        engine, model = hybrid
        engine.widths.max_padded_rows = 0
        cases = (
            (BLOCK_SIZE - 2, ("x+++", "", "", "++", "")),  # back onto the block's last token
            (BLOCK_SIZE - 4, ("+x++", "", "+++x", "", "+")),  # back with an accepted draft
            (BLOCK_SIZE - 4, ("x+++", "+", "x+", "++++", "")),  # forwards and back in turn
        )
        run(engine, [open_session(model, random_prompt(length), script, 0.9) for length, script in cases])

    @pytest.mark.parametrize("prompt_len", [9, 505], ids=["with_a_filler", "at_the_end_of_the_context"])
    def test_a_round_without_drafts_may_share_a_step_with_a_prefill_of_k_plus_1_tokens(self, hybrid, prompt_len):
        """vLLM would order that prefill first, and a Mamba2 layer treats whatever follows a prefill as one."""
        engine, model = hybrid
        engine.widths.max_padded_rows = 0
        script = ("++++", "", "++++") if prompt_len == 9 else ("++++", "")
        cases = ((prompt_len, script), (3, (HOLD, "")), (K + 1, ("",)))
        run(engine, [open_session(model, random_prompt(length), script, 0.9) for length, script in cases])

    def test_the_state_after_an_accepted_filler_serves_the_next_rounds(self, hybrid):
        engine, model = hybrid
        engine.widths.max_padded_rows = 64
        session = open_session(model, random_prompt(BLOCK_SIZE - 2), [""] * 7, 1.0, filler_bias=6.5)
        run(engine, [session])
        output = session.tokens[BLOCK_SIZE - 2 :]
        assert FILLER in output[1:-2]
        assert set(output) != {FILLER}

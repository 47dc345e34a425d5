"""Logits with NaN, +inf or only -inf fail their own request, and leave nothing behind. The weights cause them."""

import math
import random
from dataclasses import dataclass, field, replace
from itertools import count

import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.drafters.interface import DraftRequest
from paceline.drafters.model import ModelDrafter
from paceline.engine.round_engine import BatchUpdate, Grant, NewRequest
from paceline.engine.sampling.sampler import NOT_FINITE
from paceline.vllm_adapter.non_finite import flag_rows
from safetensors.torch import load_file, save_file

from tests.support.host_syncs import host_syncs
from tests.unit.draft.draft_kit import session
from tests.unit.verifier.verifier_kit import opening
from tests.vllm import test_draft_model as drafts
from tests.vllm.cache_kit import new_verifier, start_saved
from tests.vllm.head_kit import save_eagle3, save_hybrid_mtp
from tests.vllm.kit import K, reference_tokens
from tests.vllm.test_kv_connector_models import save_windows

pytestmark = [
    pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated"),  # imported for vLLM's heads
    pytest.mark.filterwarnings("ignore::RuntimeWarning:triton"),  # its interpreter computes with NumPy
]

# As an input, each of these tokens has that effect on its own row of logits. NAN also spoils all later rows.
NAN, ONE_INFINITY, ALL_MASKED, ONE_MASKED, BEFORE_NAN = SPECIAL = range(240, 245)
ERROR = repr(FloatingPointError(NOT_FINITE))
GREEDY = SamplingParams(temperature=0.0, max_tokens=6, ignore_eos=True)
SAMPLED = replace(GREEDY, temperature=0.8, top_k=5, seed=3, logprobs=2)
request_ids = count()


def poison(weights):
    """Reserve three channels of the hidden state, which only the special tokens' embeddings set."""
    for name, weight in weights.items():
        if any(part in name for part in ("o_proj", "out_proj", "down_proj")):
            weight[..., :3, :] = 0
        if name.endswith("A_log"):  # as in the hybrid model's file
            weight.fill_(-3.0)
    embeddings, lm_head = weights["model.embed_tokens.weight"], weights["lm_head.weight"]
    weights["model.norm.weight"][:3] = 1
    embeddings[:, :3] = lm_head[:, :3] = lm_head[SPECIAL] = 0
    lm_head[7, 0] = lm_head[:, 1] = 3e38  # overflows
    lm_head[NAN, 2] = 100
    embeddings[[ONE_INFINITY, ONE_MASKED, ALL_MASKED, BEFORE_NAN], [0, 0, 1, 2]] = torch.tensor([9.0, -9, -9, 9])
    embeddings[NAN] = math.nan


def edit_weights(folder, edit):
    weights = load_file(folder / "model.safetensors")
    edit(weights)
    save_file(weights, folder / "model.safetensors", {"format": "pt"})


def save_poisoned(save, root):
    saved = save(root)
    poison(saved.target.state_dict())
    edit_weights(saved.folder, poison)
    return saved


def save_broken_head(root):
    head = save_eagle3(root)
    edit_weights(head.checkpoint, lambda weights: weights["fc.weight"].fill_(math.nan))
    return head


CASES = {
    "windows": (save_windows,),
    "broken_eagle3": (save_broken_head,),
    "gated_delta_net_mtp": (save_hybrid_mtp,),
    "two_ranks": (save_windows, "--tensor-parallel-size=2"),
}


@pytest.fixture(scope="module", params=[pytest.param("windows", marks=pytest.mark.quick), *list(CASES)[1:]])
def target(request, tmp_path_factory):
    save, *args = CASES[request.param]
    saved = save_poisoned(save, tmp_path_factory.mktemp("model"))
    with start_saved(saved.folder, saved.target, *saved.args, *args) as target:
        yield target


def text(length, *end):
    return [*random.Random(length).choices(range(200), k=length), *end]


@dataclass
class Job:
    prompt: list
    params: SamplingParams = GREEDY
    drafts: tuple = ()  # for its first round after the prefill
    request_id: int = field(default_factory=lambda: next(request_ids))
    output: list = field(default_factory=list)
    logprobs: list = field(default_factory=list)
    failure: str = ""
    cached: int | None = None

    def expected(self, target):
        return reference_tokens(target.model, self.prompt, self.params)

    @property
    def is_done(self):
        return bool(self.failure) or len(self.output) >= self.params.max_tokens

    def grant(self):
        """Without drafts, the engine runs ahead of its results."""
        if self.drafts and len(self.output) < 2:
            return Grant(self.request_id, 1 + len(self.output), 0, len(self.prompt) + 1, self.drafts)
        return Grant(self.request_id, 99, K)


def run(engine, *jobs):
    by_id = {job.request_id: job for job in jobs}
    added = [
        NewRequest(job.request_id, job.prompt, len(job.prompt), job.params, max_draft_tokens=K, has_fixed_k=True)
        for job in jobs
    ]
    engine.update(BatchUpdate(added=added))
    for _ in range(40):
        if all(job.is_done for job in jobs):
            engine.update(BatchUpdate(closed=list(by_id)))
            return
        engine.update(BatchUpdate(grants=[job.grant() for job in jobs]))
        result = engine.step(select=lambda offers, _: [offer.num_tokens for offer in offers])
        for request_id, tokens in zip(result.request_ids, result.tokens, strict=True):
            job = by_id[request_id]
            job.output += tokens[: job.params.max_tokens - len(job.output)]
        for request_id, details in result.details.items():
            job = by_id[request_id]
            job.logprobs += [entry.logprob for entry in (*details.scores.prompt, *details.scores.samples)]
            job.cached = details.num_cached_tokens if job.cached is None else job.cached
        for request_id, failure in result.failures.items():
            by_id[request_id].failure = failure
    pytest.fail("a request neither finished nor failed")


@pytest.mark.quick
def test_rows_are_flagged_without_a_host_synchronisation():
    logits = torch.zeros(6, 5, dtype=torch.bfloat16)
    logits[1, 3], logits[2, 0], logits[3], logits[4, 1:] = math.nan, math.inf, -math.inf, -math.inf
    with host_syncs() as syncs:
        flags = flag_rows(logits)
    assert (flags.tolist(), syncs) == ([0, 1, 1, 1, 0, 0], [])


@pytest.mark.parametrize("params", [GREEDY, SAMPLED], ids=["greedy", "sampled"])  # greedy ones bypass our sampler
def test_only_the_requests_with_non_finite_logits_fail_and_keep_their_earlier_tokens(target, params):
    in_prefill = [Job(text(9, token), params) for token in (NAN, ONE_INFINITY, ALL_MASKED)]
    in_decode = [Job(text(8, BEFORE_NAN), params), Job(text(7, BEFORE_NAN), params, drafts=(1, 2))]
    sound = [Job(text(6), params), Job(text(5, ONE_MASKED), params), Job(text(4, ONE_INFINITY, 3), params)]
    run(target.engine, sound[0], *in_prefill, sound[1], *in_decode, sound[2])
    assert [(job.output, job.failure) for job in in_prefill] == [([], ERROR)] * 3
    assert [(job.output, job.failure) for job in in_decode] == [([NAN], ERROR)] * 2
    assert [(job.output, job.failure) for job in sound] == [(job.expected(target), "") for job in sound]
    assert all(math.isfinite(value) for job in (*in_prefill, *in_decode, *sound) for value in job.logprobs)


def test_a_rejected_draft_with_non_finite_logits_costs_only_speed(target):
    jobs = [Job(text(10 + index), params) for index, params in enumerate([GREEDY, SAMPLED, GREEDY, SAMPLED])]
    for job, wrong in zip(jobs, (1, NAN, NAN, ONE_INFINITY), strict=True):
        job.drafts = (job.expected(target)[1], wrong, 2)
    run(target.engine, *jobs)
    assert [(job.output, job.failure) for job in jobs] == [(job.expected(target), "") for job in jobs]


def test_a_prompts_log_probabilities_must_be_sound_too(target):
    scored = replace(GREEDY, prompt_logprobs=0, max_tokens=1)
    jobs = [Job(text(12, token, 3, 4), scored) for token in (ONE_INFINITY, ALL_MASKED, ONE_MASKED)]
    run(target.engine, *jobs)
    assert [(len(job.output), job.failure) for job in jobs] == [(0, ERROR), (0, ERROR), (1, "")]


def has_nan(worker):
    caches = worker.model_runner.kv_caches
    return any(cache.isnan().any() for cache in caches if cache.is_floating_point())


def test_a_failed_requests_pages_are_neither_found_nor_inherited(target):
    engine = target.engine
    target.forget()
    block = engine.block_cache.layout.alignment
    prefix = [*text(block - 2, NAN), *text(block if block < 256 else 9)]
    run(engine, first := Job([*prefix, 1, 2]))
    assert first.failure == ERROR
    cached = engine.block_cache.new_prefix("", first.prompt, ())
    assert (cached.count_resident(block), cached.count_resumable(2 * block)) == (0, 0)
    assert not any(engine.core.model_executor.collective_rpc(has_nan))


async def test_the_cache_tiers_store_nothing_of_a_failed_request(target, tmp_path):
    length = max(64, target.engine.block_cache.layout.alignment) + 5
    async with new_verifier(target, folder=str(tmp_path)) as verifier:
        await verifier.until_tiers_are_up()
        with pytest.raises(AssertionError, match="FAILED"):
            await verifier.rounds(opening(tokens=[NAN, *text(length)]))
        await verifier.service._executor.save_recent_prompts()
        assert verifier.tiers.counters()["folder"]["written"] == 0
        await verifier.rounds(opening("sound", tokens=text(length), max_tokens=1))
        await verifier.until_written("folder", 1)


def test_a_draft_model_drafts_nothing_after_non_finite_logits_and_goes_on_for_others(tmp_path):
    saved = save_poisoned(save_eagle3, tmp_path)
    engine = drafts.load(saved.folder)
    drafter = ModelDrafter(engine)
    ends = (NAN, ONE_INFINITY, ALL_MASKED, 3)
    states = [session(f"s{end}", text(9, end), sampling=drafts.SEEDED) for end in ends]
    for state in states:
        drafter.open(state)
    proposals = drafter.propose([DraftRequest(state.session_id, len(state.tokens), K) for state in states])
    engine.unload()
    assert [proposal.tokens for proposal in proposals] == [(), (), (), drafts.expected(saved.target, states[-1], K)]

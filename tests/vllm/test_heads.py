"""vLLM's own speculators as drafters: transformers' tokens, the predicted acceptance, and the true proposer."""

from collections import Counter
from itertools import pairwise

import pytest
from paceline.common.types.messages import HEAD, NGRAM
from paceline.common.types.params import Grammar, GrammarKind
from paceline.vllm_adapter.widths import captured_batch_sizes

from bench.vllm_engine.agents.device import as_characters, look_up
from tests.engine_contract.harness import CONTEXT, MAX_STEPS, STEP_TOKENS, Harness, params, random_prompt
from tests.vllm.async_suite import offer, send_tree
from tests.vllm.graphs import captured_head_lengths, gets_full_graph, head_dispatchers
from tests.vllm.head_kit import save_dspark, save_eagle3, save_mtp
from tests.vllm.kit import K, load_here, verifier_config

pytestmark = pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # imported for vLLM's heads

CREDIT = 64
KV_TOKENS = 256
SEEDED = {"temperature": 0.3, "seed": 5}  # a head drafts its argmax, which a hot sample would rarely equal
REMOTE = ""
LONG = 3 * K  # drafts of a lookup


@pytest.fixture(scope="module", params=[save_mtp, save_eagle3, save_dspark], ids=["mtp", "eagle3", "dspark"])
def head(request, tmp_path_factory):
    return request.param(tmp_path_factory.mktemp("head"))


@pytest.fixture(scope="module")
def target(head):
    is_mla = head.target.config.model_type == "deepseek_v3"  # its CPU backend has one block size, and cannot chunk
    block_size, step_tokens = (16, CONTEXT) if is_mla else (32, 2 * STEP_TOKENS)
    config = verifier_config(
        head.folder,
        *head.args,
        f"--max-model-len={CONTEXT}",
        f"--block-size={block_size}",
        f"--num-gpu-blocks-override={KV_TOKENS // block_size + 1}",
        f"--max-num-batched-tokens={step_tokens}",
        max_padded_rows=2 * (K + 1),
        max_lookup_tokens=LONG,
    )
    loaded = load_here(config)
    yield config, loaded, head.target
    loaded.engine.close()


@pytest.fixture
def harness(target):
    harness = Harness(*target)
    yield harness
    harness.close()


def run(harness, head, limits, *, credit=CREDIT, remote_share=0.0, has_trees=False, **grant):
    """Finish sessions, given as (session, head drafts), and check each round. Return accepted tokens by drafter."""
    rng, offered, accepted = harness.rng, set(), Counter()
    for _ in range(MAX_STEPS):
        for session, limit in limits:
            sends_drafts = rng.random() < remote_share
            if session.done:
                harness.release(session)
            elif session.task is None or sends_drafts:
                drafts = [token ^ (rng.random() < 0.1) for token in session.true_drafts(12 * sends_drafts)]
                offered.update((id(session), *pair) for pair in enumerate(drafts, len(session.tokens)))
                offer(harness, session, drafts, credit=credit, max_head_drafts=limit, **grant)
        if all(session.done for session, _ in limits):
            break
        harness.step()
    for session, limit in limits:
        assert (session.done, session.resync) == (True, None)
        assert session.tokens == session.expected[: len(session.tokens)]
        start = 0
        for verdict in session.verdicts:
            if verdict.drafter == HEAD:
                text = [*session.opening.tokens, *session.tokens[:start]]
                assert 0 < verdict.verify_len <= limit
                assert verdict.accepted == head.num_accepted(text, session.expected[start:], verdict.verify_len)
            elif verdict.drafter == REMOTE and not has_trees:
                assert {(id(session), *p) for p in enumerate(verdict.tokens[: verdict.accepted], start)} <= offered
            accepted[verdict.drafter] += verdict.accepted
            start += len(verdict.tokens)
    return accepted


@pytest.mark.parametrize("credit", [1, CREDIT])
def test_every_round_verifies_the_heads_drafts_up_to_its_limit(harness, head, credit):
    assert harness.verifier.info.head.model_id == head.model_id
    cases = ((K, {}), (2, {**SEEDED, "logprobs": 1}), (0, {"max_tokens": 5}))
    limits = [(harness.open(random_prompt(credit + k), params(**{"max_tokens": 20, **o})), k) for k, o in cases]
    accepted = run(harness, head, limits, credit=credit)
    for session, limit in limits[:2]:
        assert session.verdicts[1].verify_len == limit
        assert {verdict.drafter for verdict in session.verdicts[1:-1]} == {HEAD}
    assert 5 < accepted[HEAD] < sum(verdict.verify_len for session, _ in limits for verdict in session.verdicts)


def test_late_remote_drafts_take_the_heads_place_also_under_preemption(harness, head):
    limits = [(harness.open(random_prompt(seed, 96), params(max_tokens=48)), K) for seed in (10, 11)]
    accepted = run(harness, head, limits, remote_share=0.25)
    assert min(accepted[HEAD], accepted[REMOTE]) > 3
    assert harness.reports[-1].preemptions > harness.reports[0].preemptions


def test_a_doubtful_path_does_not_displace_the_head(harness, head):
    session = harness.open(random_prompt(13), params(max_tokens=12))
    harness.submit(session, credit=CREDIT, max_head_drafts=K)
    send_tree(harness, session, session.true_drafts(11), confidence=0.1)
    run(harness, head, [(session, K)])
    assert {verdict.drafter for verdict in session.verdicts[1:-1]} == {HEAD}


def test_a_long_lookup_is_verified_beside_the_short_head_while_steps_run_ahead(harness, head):
    copying = harness.open(random_prompt(14), params(max_tokens=3 * LONG + 2 * K + 8))
    other = harness.open(random_prompt(15), params(max_tokens=16))
    for session in (copying, other):
        harness.submit(session, credit=CREDIT, max_head_drafts=LONG)
    harness.step()
    send_tree(harness, copying, copying.true_drafts(3 * LONG), max_draft_tokens=LONG)
    run(harness, head, [(copying, K), (other, K)], has_trees=True)
    drafts = [(verdict.drafter, verdict.accepted) for verdict in copying.verdicts]
    assert drafts[2:4] == [(REMOTE, LONG)] * 2
    assert drafts[-2][0] == HEAD
    assert {verdict.drafter for verdict in other.verdicts[1:-1]} == {HEAD}


@pytest.mark.parametrize("credit", [1, CREDIT])
def test_a_lookup_in_the_requests_own_text_continues_the_heads_drafts(harness, head, credit):
    """The target mostly repeats what it once wrote after the same token."""
    sessions = []
    for seed, options in enumerate(({}, {"logprobs": 1}, {"grammar": Grammar(GrammarKind.REGEX, "(?s:.{99})")}), 17):
        start = random_prompt(seed, 4)
        prompt = [*start, *harness.expected(start, params(max_tokens=30, **options)), *start]
        sessions.append(harness.open(prompt, params(max_tokens=30, **options)))
    accepted = run(harness, head, [(session, 2) for session in sessions], credit=credit, max_lookup_drafts=4)
    assert accepted[NGRAM] > 5
    for session in sessions:
        text = list(session.opening.tokens)
        for first, second in pairwise(session.verdicts):
            assert (len(first.tokens) == first.accepted) == (second.drafter == NGRAM) or second.finish
            if second.drafter == NGRAM:
                assert (first.drafter, first.accepted) == (HEAD, first.verify_len)
                assert 0 < second.accepted <= second.verify_len <= 4
                assert list(second.tokens[: second.accepted]) == look_up(
                    as_characters(text), first.tokens, second.accepted
                )
            text += first.tokens


def test_drafts_beyond_the_limit_do_not_count_as_accepted(harness, head):
    longer = harness.expected(prompt := random_prompt(16), params(max_tokens=2 * LONG))
    session = harness.open(prompt, params(max_tokens=LONG))
    harness.submit(session, credit=CREDIT, max_head_drafts=K)
    harness.step()
    send_tree(harness, session, longer[len(session.tokens) :], max_draft_tokens=LONG)
    run(harness, head, [(session, K)], has_trees=True)
    last = session.verdicts[-1]
    assert (last.drafter, last.accepted) == (REMOTE, len(last.tokens) - 1)


@pytest.mark.parametrize("credit", [1, CREDIT])
def test_requests_with_masks_use_the_head_in_every_step(harness, head, credit):
    strict = Grammar(GrammarKind.REGEX, "[a-f]{2}-xyz-[0-9]{20}")
    options = ({"grammar": Grammar(GrammarKind.REGEX, "[^a-m]{99}")}, {"grammar": strict, **SEEDED}, {"min_tokens": 12})
    sessions = [harness.open(random_prompt(seed), params(max_tokens=16, **one)) for seed, one in enumerate(options)]
    first_step = len(harness.reports)
    accepted = run(harness, head, [(session, K) for session in sessions], credit=credit)
    assert accepted[HEAD] > 3
    assert all(session.verdicts[1].drafter == HEAD for session in sessions)
    assert len(harness.reports) - first_step <= 1 + max(len(session.verdicts) for session in sessions)


def test_a_stop_string_ends_an_accepted_run(harness, head):
    prompt, tokens = next(
        (prompt, tokens)
        for prompt in map(random_prompt, range(20, 400))
        if max((tokens := harness.expected(prompt, params(max_tokens=3)))[:2]) < 128
        and tokens[0] != tokens[1]
        and head.drafts([*prompt, tokens[0]], 2) == tokens[1:]
    )
    stopped = harness.open(prompt, params(stop=(chr(tokens[1]),)))
    free = harness.open(random_prompt(12), params(frequency_penalty=1.0))
    run(harness, head, [(stopped, K), (free, K)])
    assert (stopped.text, stopped.tokens, stopped.verdicts[-1].drafter) == (chr(tokens[0]), tokens[:2], HEAD)


def test_the_heads_own_steps_get_full_graphs_under_the_width_schedule(target):
    """The schedule ends with a width of 0, which must not leave a head's step without rows."""
    core = target[1].engine.core
    schedule = core.vllm_config.speculative_config.num_speculative_tokens_per_batch_size
    (speculator,) = core.model_executor.collective_rpc(lambda worker: worker.model_runner.speculator)
    dispatchers = head_dispatchers(speculator, captured_batch_sizes(schedule))
    assert dispatchers
    for dispatcher in dispatchers:
        assert min(dispatcher.decode_max_reqs) >= 1
        for num_requests in (1, min(schedule[0][1], 2 * STEP_TOKENS // (LONG + 1))):
            assert gets_full_graph(dispatcher, [dispatcher.decode_query_len] * num_requests)


def test_a_head_captures_no_graphs_for_the_lengths_of_lookups(target):
    core = target[1].engine.core
    spec = core.vllm_config.speculative_config
    if spec.speculator_config.parallel_drafting:
        pytest.skip("a block head has a configuration of its own")
    (speculator,) = core.model_executor.collective_rpc(lambda worker: worker.model_runner.speculator)
    lengths = captured_head_lengths(speculator, captured_batch_sizes(spec.num_speculative_tokens_per_batch_size))
    assert lengths == set(target[1].engine.widths.head_depths) - {1}
    assert max(lengths) == K < spec.num_speculative_tokens

"""The verifier's contract. A subclass provides the fixture ``target``: (config, loaded engine, transformers' model)."""

from dataclasses import replace
from itertools import takewhile

import pytest
import torch
from paceline.common.types.capabilities import required_options
from paceline.common.types.errors import Unsupported
from paceline.common.types.messages import FinishReason, ResyncReason, TokenSource
from paceline.common.types.params import Grammar, GrammarKind, VerificationMode
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE
from paceline.verifier.sessions import PREEMPT_IDLE_S

from tests.engine_contract.harness import CONTEXT, KV_TOKENS, STEP_TOKENS, Harness, params, random_prompt
from tests.vllm.kit import FAILING_GRAMMAR, K

SEEDED = {"temperature": 0.9, "seed": 2**63 + 7}
DIGITS = Grammar(GrammarKind.REGEX, "[0-9]{4}-[a-f]{30}")


def assert_acceptance_as_predicted(session, *, may_skip_drafts=False):
    """Check every round's counts and provenance, because an engine that ignored drafts would give the same tokens."""
    position = 0
    for number, (drafts, verdict) in enumerate(session.rounds):
        usable = drafts[: len(session.expected) - position - 1]  # the last token needs no draft
        if number and not may_skip_drafts:  # an engine need not verify drafts in a prefill
            assert verdict.verify_len == len(usable), (number, drafts, verdict)
        pairs = zip(usable[: verdict.verify_len], session.expected[position:], strict=False)
        correct = list(takewhile(lambda pair: pair[0] == pair[1], pairs))
        assert verdict.accepted == verdict.sources.count(TokenSource.ACCEPTED) == len(correct), (drafts, verdict)
        assert len(verdict.tokens) == len(correct) + 1
        position += len(verdict.tokens)
    assert session.tokens == session.expected


class VerifierContract:
    @pytest.fixture
    def harness(self, target):
        harness = Harness(*target)
        yield harness
        harness.close()
        assert harness.verifier.num_used_kv_tokens == 0

    def test_concurrent_requests_give_the_reference_tokens_and_accept_the_predicted_drafts(self, harness):
        cases = ({}, SEEDED, {**SEEDED, "top_p": 0.8}, {**SEEDED, "top_k": 5}, {**SEEDED, "min_p": 0.2})
        sessions = [harness.open(random_prompt(1, 6), params(**case), choice=1) for case in cases]
        harness.finish(*sessions)
        for session in sessions:
            assert_acceptance_as_predicted(session)
        assert len({tuple(session.tokens) for session in sessions}) >= 4
        assert sum(verdict.accepted for session in sessions for verdict in session.verdicts) >= 15

    def test_penalties_bias_and_masks_apply_to_every_draft_position(self, harness):
        prompt = random_prompt(2, 4)
        plain = harness.expected(prompt, params())
        cases = (
            {"repetition_penalty": 0.3},
            {**SEEDED, "presence_penalty": -2.0, "frequency_penalty": -1.5},
            {"logit_bias": ((plain[2], -100.0), (65, 2.5), (VOCAB_SIZE + 9, 5.0))},
            {"bad_words": ((plain[3], plain[4]), (plain[8],))},
            {"bad_words": ((prompt[-1], plain[0]),)},
            {"min_tokens": 14, "ignore_eos": False, "logit_bias": ((IM_END, 100.0),), "stop_token_ids": (plain[2],)},
        )
        sessions = [harness.open(prompt, params(**case)) for case in cases]
        harness.finish(*sessions)
        for case, session in zip(cases, sessions, strict=True):
            assert_acceptance_as_predicted(session)
            assert session.tokens != harness.expected(prompt, params(**(SEEDED if "seed" in case else {}))), case

    def test_a_grammar_constrains_drafted_output(self, harness):
        sessions = [harness.open(random_prompt(3), params(grammar=DIGITS, **case)) for case in ({}, SEEDED)]
        harness.finish(*sessions)
        for session in sessions:
            assert session.tokens == session.expected
            assert session.text[:4].isdigit()
            assert session.text[4] == "-"
            assert sum(verdict.accepted for verdict in session.verdicts) > 0

    def test_stop_conditions_end_the_output_inside_accepted_drafts(self, harness):
        prompt = random_prompt(4)
        letters = {"logit_bias": tuple((token, 50.0) for token in range(97, 123)), **SEEDED}
        plain = harness.expected(prompt, params(**letters))
        text = bytes(plain).decode()
        by_token = harness.open(prompt, params(stop_token_ids=(plain[3],), **letters))
        by_string = harness.open(prompt, params(stop=(text[6:8],), **letters))
        by_context = harness.open(random_prompt(5, CONTEXT - 7), params(max_tokens=50))
        harness.finish(by_token, by_string, by_context, drafter=lambda session: session.true_drafts())
        assert by_token.tokens == plain[: plain.index(plain[3]) + 1]
        assert by_token.verdicts[-1].finish.stop_token_id == plain[3]
        assert by_string.text == text[: text.index(text[6:8])]
        assert by_context.tokens == by_context.expected
        assert (len(by_context.tokens), by_context.verdicts[-1].finish.reason) == (7, FinishReason.LENGTH)

    def test_logprobs_are_those_of_the_raw_logits(self, harness):
        prompt = random_prompt(6, STEP_TOKENS + 9)  # its logprobs span two chunks
        options = {"logprobs": 3, "prompt_logprobs": 2, "repetition_penalty": 1.5, "grammar": DIGITS, **SEEDED}
        session = harness.open(prompt, params(**options))
        neighbour = harness.open(random_prompt(7), params(logprobs=7))
        harness.finish(session, neighbour)
        tokens = prompt + session.tokens
        with torch.inference_mode():
            rows = harness.model(torch.tensor([tokens[:-1]])).logits[0].log_softmax(1)
        entries = [entry for verdict in session.verdicts for entry in (*verdict.prompt_logprobs, *verdict.logprobs)]
        assert len(entries) == len(rows)
        for position, (entry, row, token) in enumerate(zip(entries, rows, tokens[1:], strict=True)):
            top = row.topk(2 if position < len(prompt) - 1 else 3)
            assert entry.logprob == pytest.approx(float(row[token]), abs=1e-3)
            assert entry.rank == 1 + int((row > row[token]).sum())
            assert list(entry.top_ids) == top.indices.tolist()
            assert entry.top_logprobs == pytest.approx(top.values.tolist(), abs=1e-3)

    def test_a_long_prompt_is_prefilled_in_chunks_while_another_request_decodes(self, harness):
        short = harness.open(random_prompt(8), params())
        harness.round(short)
        long = harness.open(random_prompt(9, 3 * STEP_TOKENS), params(**SEEDED))
        harness.submit(long)
        harness.step()
        assert harness.round(short, short.true_drafts()).accepted == K
        assert not long.rounds
        harness.finish(short, long)
        assert (short.tokens, long.tokens) == (short.expected, long.expected)
        assert max(report.tokens for report in harness.reports) <= STEP_TOKENS

    def test_preemption_changes_no_token(self, harness):
        sampling = params(max_tokens=CONTEXT - 60, presence_penalty=0.5, **SEEDED)
        sessions = [harness.open(random_prompt(10 + number, 60), sampling) for number in range(4)]
        assert len(sessions) * CONTEXT > KV_TOKENS
        harness.finish(*sessions, drafter=lambda session: session.true_drafts())
        assert harness.reports[-1].preemptions > harness.reports[0].preemptions
        for session in sessions:
            assert_acceptance_as_predicted(session, may_skip_drafts=True)

    def test_an_idle_session_yields_its_kv_cache_and_resumes_later(self, harness):
        first, second, late = (harness.open(random_prompt(20 + n, CONTEXT - 14), params(**SEEDED)) for n in range(3))
        harness.round(first)
        harness.round(second)
        harness.submit(late)
        for _ in range(8):
            harness.step()
        assert not late.rounds
        assert harness.verifier.num_waiting_rounds == 1
        harness.now += 2 * PREEMPT_IDLE_S
        harness.finish(late)
        harness.finish(first, second)
        for session in (first, second, late):
            assert session.tokens == session.expected

    def test_a_session_released_during_its_step_gets_no_verdict(self, harness):
        cancelled, other = (harness.open(random_prompt(30 + number), params()) for number in range(2))
        harness.submit(cancelled)
        harness.submit(other)
        harness.step(meanwhile=lambda: harness.release(cancelled))
        harness.finish(other)
        assert not cancelled.rounds
        assert other.tokens == other.expected

    def test_a_session_taken_over_in_mid_answer_continues_with_the_same_tokens(self, harness):
        sampling = params(max_tokens=20, frequency_penalty=-1.0, grammar=DIGITS, **SEEDED)
        session = harness.open(random_prompt(32), sampling, num_committed=9)
        harness.finish(session)
        assert session.tokens == session.expected
        assert len(session.tokens) == 11

    def test_a_session_reopened_here_reuses_the_cached_part_of_its_output(self, harness):
        prompt, sampling = random_prompt(44, 28), params(**SEEDED)
        harness.finish(harness.open(prompt, sampling), drafter=lambda session: session.true_drafts())
        session = harness.open(prompt, sampling, num_committed=8)
        harness.round(session)
        assert harness.reports[-1].tokens == 4
        harness.finish(session)
        assert session.tokens == session.expected

    def test_a_repeated_round_gets_its_verdict_again_without_a_step(self, harness):
        session = harness.open(random_prompt(33), params())
        harness.round(session)
        harness.submit(session, session.true_drafts())
        sent = session.task
        harness.step()
        assert harness.verifier.submit("r1", sent, harness.now).outcome == session.verdicts[-1]
        num_steps = len(harness.reports)
        harness.step()
        assert len(harness.reports) == num_steps

    def test_prefixes_are_cached_within_a_tenant_and_salt_only(self, harness):
        prompt = random_prompt(34, 65)  # only the last token is left to compute
        cached = []
        for tenant, salt in (("a", ""), ("a", ""), ("b", ""), ("a", "x"), ("a", "x"), ("b", "x")):
            session = harness.open(
                prompt, params(max_tokens=6, bad_words=((0,),), **SEEDED), tenant=tenant, cache_salt=salt
            )
            harness.finish(session, drafter=lambda session: session.true_drafts())
            assert_acceptance_as_predicted(session)
            cached.append(session.verdicts[0].cached)
        assert cached == [0, 64, 0, 0, 64, 0]

    def test_bad_drafts_and_options_affect_only_their_own_request(self, harness):
        healthy, bad_drafts = (harness.open(random_prompt(35 + number), params(**SEEDED)) for number in range(2))
        impossible = params(grammar=Grammar(GrammarKind.REGEX, "[ab][ab]c[ab]"), bad_words=((ord("c"),),))
        dead_end = harness.open(random_prompt(37), impossible, expected=[])
        broken = harness.open(random_prompt(38), params(grammar=FAILING_GRAMMAR), expected=[])

        def drafter(session):
            return [*session.true_drafts(1), VOCAB_SIZE, 2**32 - 1] if session is bad_drafts else session.true_drafts()

        harness.finish(healthy, bad_drafts, dead_end, broken, drafter=drafter)
        assert_acceptance_as_predicted(healthy)
        assert bad_drafts.tokens == bad_drafts.expected
        assert (len(dead_end.tokens), dead_end.resync.reason) == (2, ResyncReason.DEAD_END)
        assert (broken.tokens, broken.resync.reason) == ([], ResyncReason.FAILED)

    @pytest.mark.parametrize("case", [{"verification_mode": VerificationMode.REJECTION}, {"relaxed_acceptance": 0.5}])
    def test_an_option_is_served_or_refused_by_name_as_declared(self, harness, case):
        sampling = replace(params(max_tokens=2, **SEEDED), **case)
        [option] = required_options(sampling)
        if option in harness.verifier.info.capabilities.unsupported_options:
            with pytest.raises(Unsupported, match=option):
                harness.open(random_prompt(39), sampling)
        else:
            assert len(harness.round(harness.open(random_prompt(39), sampling)).tokens) == 1

"""With credit, vLLM runs a step ahead of the verifier. Tokens and accepted counts must not notice."""

from paceline.types.messages import TokenSource
from paceline.types.params import Grammar, GrammarKind

from tests.contract.harness import MAX_STEPS, params, random_prompt
from tests.contract.suite import SEEDED
from tests.vllm.kit import K

CREDIT = 64


def accepted_counts(harness, session, drafts):
    """Send late drafts after the first token, and return each round's accepted count."""
    harness.submit(session, credit=CREDIT)
    harness.step()
    harness.submit(session, drafts, credit=CREDIT, is_update=True)
    for _ in session.expected:
        harness.step()
    assert session.tokens == session.expected
    return [verdict.accepted for verdict in session.verdicts]


def run_on_credit(harness, *sessions):
    """Grant and recall credit and send late drafts at random. Only an offered token may count as accepted."""
    rng, offered = harness.rng, set()
    for _ in range(MAX_STEPS):
        for number, session in enumerate(sessions):
            if session.done:
                harness.release(session)
            elif rng.random() < (0.7 if session.task is None else 0.3):
                drafts = [token ^ (rng.random() < 0.1) for token in session.true_drafts(rng.choice([0, 3, 12]))]
                offered.update((number, *pair) for pair in enumerate(drafts, len(session.tokens)))
                credit = rng.choice([1, 3, CREDIT, CREDIT, CREDIT])
                harness.submit(session, drafts, credit=credit, is_update=session.task is not None)
        if all(session.done for session in sessions):
            break
        harness.step()
    for number, session in enumerate(sessions):
        assert session.verdicts[-1].finish
        assert session.tokens == session.expected[: len(session.tokens)]
        pairs = ((source, verdict.drafter) for verdict in session.verdicts for source in verdict.sources)
        for position, (source, own_drafter) in enumerate(pairs):
            if source is TokenSource.ACCEPTED and not own_drafter:
                assert (number, position, session.tokens[position]) in offered


class AsyncScheduling:
    def test_late_drafts_are_aligned_with_tokens_that_the_host_has_not_seen(self, harness):
        """The second step is in flight when the drafts arrive. Each later one is launched a step early."""
        widths = harness.engine.widths
        padded_rows, widths.max_padded_rows = widths.max_padded_rows, 0
        try:
            session = harness.open(random_prompt(50), params(max_tokens=2 * K + 8, **SEEDED))
            drafts = session.expected[1:]
            drafts[2 * K + 5] ^= 1
            assert accepted_counts(harness, session, drafts) == [0, 0, K, K, 2, 0]
        finally:
            widths.max_padded_rows = padded_rows

    def test_stops_grammars_and_penalties_hold_on_credit(self, harness):
        prompt, letters = random_prompt(51), tuple((token, 50.0) for token in range(97, 123))
        text = bytes(harness.expected(prompt, params(logit_bias=letters, **SEEDED))).decode()
        stopped = harness.open(prompt, params(logit_bias=letters, stop=(text[7:10],), **SEEDED))
        grammar = Grammar(GrammarKind.REGEX, "[a-f]{4}-xyz-[0-9]{20}")
        others = [
            harness.open(random_prompt(seed), params(**options))
            for seed, options in enumerate(({"grammar": grammar}, {"frequency_penalty": 1.0}, {"logprobs": 2}))
        ]
        run_on_credit(harness, stopped, *others)
        assert stopped.text == text[: text.index(text[7:10])]
        assert [session.tokens for session in others] == [session.expected for session in others]

    def test_a_request_may_be_preempted_while_its_step_is_in_flight(self, harness):
        sessions = [harness.open(random_prompt(60 + seed, 150), params(max_tokens=40)) for seed in range(3)]
        run_on_credit(harness, *sessions)
        assert harness.reports[-1].preemptions > harness.reports[0].preemptions
        assert [session.tokens for session in sessions] == [session.expected for session in sessions]

"""With credit, vLLM runs a step ahead of the verifier. Tokens and accepted counts must not notice."""

from array import array

from paceline.common.types.draft_tree import DraftTree, Paths, pack_fractions
from paceline.common.types.messages import GRAMMAR, TokenSource
from paceline.common.types.params import Grammar, GrammarKind

from tests.engine_contract.harness import MAX_STEPS, params, random_prompt
from tests.engine_contract.suite import SEEDED
from tests.support.tree_updates import TreeUpdate, join_paths, trees_of
from tests.vllm.kit import K

CREDIT = 64


def send_tree(harness, session, *paths, is_growing=False, max_draft_tokens=K, confidence=1.0):
    """The paths continue the tokens so far. A growing tree is a draft model's, and any other a lookup's."""
    confidences = [pack_fractions([confidence] * len(path)) for path in paths]
    packed = join_paths([array("I", path) for path in paths], confidences)
    position = len(session.opening.tokens) + len(session.tokens)
    tree = DraftTree(position, (Paths("model", "small", max_draft_tokens, *packed),), draft_step_us=int(is_growing))
    update = TreeUpdate(session.opening.session_id, 1, position, tree)
    assert not harness.verifier.receive_trees("r1", trees_of([update]), harness.now)


def offer(harness, session, drafts, *, is_growing=False, **grant):
    """Start a round with the drafts, or send them as a tree if the session runs on credit."""
    if session.task is None:
        harness.submit(session, drafts, **grant)
    else:
        harness.submit(session, is_update=True, **grant)
        send_tree(harness, session, drafts, is_growing=is_growing)


def accepted_counts(harness, session, *paths, **tree):
    """Send a tree after the first token, and return each round's accepted count."""
    harness.submit(session, credit=CREDIT)
    harness.step()
    send_tree(harness, session, *paths, **tree)
    for _ in session.expected:
        harness.step()
    assert session.tokens == session.expected
    return [verdict.accepted for verdict in session.verdicts]


def run_on_credit(harness, *sessions):
    """Grant and recall credit and send drafts at random. Only an offered token may count as accepted."""
    rng, offered = harness.rng, set()
    for _ in range(MAX_STEPS):
        for number, session in enumerate(sessions):
            if session.done:
                harness.release(session)
            elif rng.random() < (0.7 if session.task is None else 0.3):
                drafts = [token ^ (rng.random() < 0.1) for token in session.true_drafts(rng.choice([0, 3, 12]))]
                offered.update((number, *pair) for pair in enumerate(drafts, len(session.tokens)))
                credit = rng.choice([1, 3, CREDIT, CREDIT, CREDIT])
                offer(harness, session, drafts, credit=credit, is_growing=rng.random() < 0.3)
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
    def test_drafts_are_aligned_with_tokens_that_the_host_has_not_seen(self, harness):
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

    def test_each_rejection_continues_on_a_branch_of_a_growing_tree(self, harness):
        assert harness.engine.runs_ahead
        session = harness.open(random_prompt(52), params(max_tokens=K + 8, **SEEDED))
        right = session.expected[1:]
        wrong = [[*right[:depth], right[depth] ^ 1, 7, 7, 7] for depth in (3, 5)]
        assert accepted_counts(harness, session, *wrong, right, is_growing=True) == [0, 0, 2, 1, K]

    def test_a_step_stays_in_flight_while_trees_arrive(self, harness):
        session = harness.open(random_prompt(54), params(max_tokens=4 * K + 8, **SEEDED))
        harness.submit(session, credit=CREDIT)
        harness.step()
        for _ in range(3):
            send_tree(harness, session, session.true_drafts(2 * K + 1), is_growing=True)
            harness.step()
            assert len(harness.engine._in_flight) == 1
        assert [verdict.accepted for verdict in session.verdicts] == [0, 0, K, K]

    def test_a_trees_limit_holds_in_steps_that_are_padded_to_more_rows(self, harness):
        session = harness.open(random_prompt(53), params(max_tokens=11, **SEEDED))
        counts = accepted_counts(harness, session, session.expected[1:], max_draft_tokens=2)
        assert max(counts) == 2, counts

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

    def test_a_grammar_runs_in_every_step_and_its_forced_tokens_are_drafted(self, harness):
        grammar = Grammar(GrammarKind.REGEX, "[a-f]{2}-forced-[0-9]{20}")
        session = harness.open(random_prompt(55), params(max_tokens=14, grammar=grammar))
        harness.submit(session, credit=CREDIT)
        for _ in session.expected:
            harness.step()
            assert harness.engine._in_flight or session.done
        assert session.tokens == session.expected
        assert max(verdict.accepted for verdict in session.verdicts if verdict.drafter == GRAMMAR) == K

    def test_a_request_may_be_preempted_while_its_step_is_in_flight(self, harness):
        sessions = [harness.open(random_prompt(60 + seed, 150), params(max_tokens=40)) for seed in range(3)]
        run_on_credit(harness, *sessions)
        assert harness.reports[-1].preemptions > harness.reports[0].preemptions
        assert [session.tokens for session in sessions] == [session.expected for session in sessions]

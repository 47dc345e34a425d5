"""A verifier takes each round's drafts from the session's latest tree, and its verdict names that tree."""

from copy import copy
from dataclasses import replace

import pytest
from paceline.common.types import wire
from paceline.common.types.draft_tree import pack_fractions
from paceline.common.types.messages import GRAMMAR, ResyncReason
from paceline.common.types.params import VerificationMode
from paceline.common.types.workers import HeadInfo
from paceline.engine.round_engine import BatchResult, ChosenDrafts

from tests.support.tree_updates import trees_of
from tests.unit.verifier import round_engine_kit as delegating
from tests.unit.verifier.test_verifier_credit import update
from tests.unit.verifier.test_verifier_grammars import REGEX, Anything
from tests.unit.verifier.verifier_kit import EOS, VOCAB, make_verifier, opening, paths, plain, task, tree
from tests.unit.verifier.verifier_service_kit import read, served

SOURCE = opening(max_tokens=40)
OUTPUT = plain(SOURCE)[0]
RIGHT = OUTPUT[:6]
WRONG = (*OUTPUT[:2], (OUTPUT[2] + 1) % EOS, 0)


class Decoding:
    """One session after its prefill, which committed the first token of every path."""

    def __init__(self, make=make_verifier, *, grammar=None, credit=64, **sampling):
        self.verifier, self.engine = make()
        if grammar is not None:
            sampling |= {"grammar": REGEX, "ignore_eos": False}
            self.engine.grammar = delegating.finished(copy(grammar))
        self.verifier.open(replace(SOURCE, sampling=replace(SOURCE.sampling, **sampling)), 0, grammar)
        self.verifier.submit("r1", replace(task(SOURCE), credit=credit), 0)
        self.following = None
        self.step()

    def send(self, *proposers, **fields):
        return self.verifier.receive_trees("r1", trees_of([tree(SOURCE, *proposers, **fields)]), 0)

    def step(self, meanwhile=lambda: None):
        return delegating.step(self.verifier, self.engine, meanwhile=meanwhile)["s1"]

    def overlapped_step(self, before_choice=lambda: None, after_choice=lambda: None):
        plan = self.following or self.verifier.plan(0)
        follow_up = self.verifier.follow_up()
        result = self.engine.step(plan)
        before_choice()
        self.following = follow_up.plan(result)
        assert self.following is not None
        after_choice()
        [output] = self.verifier.complete(plan, result, 0, self.following).results
        self.verifier.check_integrity()
        return output.outcome


@pytest.fixture(params=[make_verifier, delegating.make_verifier], ids=["native", "delegating"])
def make(request):
    return request.param


@pytest.fixture
def session(make):
    return Decoding(make)


def summary(verdict):
    return verdict.tree_id, verdict.verify_len, verdict.tokens


PLAIN_ROUND = (0, 0, OUTPUT[1:2])


def test_the_round_after_a_rejection_verifies_a_branch(session):
    session.send(paths(WRONG, RIGHT))
    assert summary(session.step()) == (1, 3, OUTPUT[1:3])
    assert summary(session.step()) == (1, 3, OUTPUT[3:7])
    assert summary(session.step()) == (0, 0, OUTPUT[7:8])


def test_the_likelier_proposer_is_verified_and_named(session):
    session.send(paths(WRONG, confidence=0.5), paths(RIGHT, confidence=0.9))
    verdict = session.step()
    assert (verdict.confidences[0], verdict.tokens) == (round(0.9 * 255), OUTPUT[1:7])


def test_drafts_end_where_a_row_costs_more_than_it_gains(session):
    session.send(paths(RIGHT, confidence=0.5), row_costs=pack_fractions([0.2]))
    assert session.step().verify_len == 2


def test_a_long_path_is_verified_k_tokens_at_a_time(session):
    session.send(paths(OUTPUT[:12], max_k=2))
    assert [session.step().tokens for _ in range(3)] == [OUTPUT[1:4], OUTPUT[4:7], OUTPUT[7:10]]


@pytest.mark.parametrize("step", [Decoding.step, Decoding.overlapped_step])
def test_the_verifiers_own_k_applies(step):
    session = Decoding(lambda: make_verifier(max_draft_tokens=2))
    session.send(paths(OUTPUT[:12]))
    assert [step(session).verify_len for _ in range(2)] == [2, 2]


def test_the_last_token_of_the_output_is_not_drafted(make):
    session = Decoding(make, max_tokens=4)
    session.send(paths(RIGHT))
    assert summary(session.step()) == (1, 2, OUTPUT[1:4])


@pytest.mark.parametrize(("router", "changes"), [("r2", {}), ("r1", {"lease_epoch": 2}), ("r1", {"session_id": "x"})])
def test_only_the_lease_holder_can_send_a_tree(session, router, changes):
    assert session.verifier.receive_trees(router, trees_of([tree(replace(SOURCE, **changes), paths(RIGHT))]), 0) == []
    assert summary(session.step()) == PLAIN_ROUND


def test_a_new_lease_begins_without_a_tree(session):
    session.send(paths(RIGHT))
    reopened = opening(max_tokens=40, lease_epoch=2, committed=OUTPUT[:1])
    session.verifier.open(reopened, 0)
    session.verifier.submit("r1", replace(task(reopened), credit=2), 0)
    assert [session.step().verify_len for _ in range(2)] == [0, 0]


@pytest.mark.parametrize(
    ("proposer", "after"),
    [
        (paths((OUTPUT[0], VOCAB)), 0),
        (paths(RIGHT, max_k=0), 0),
        (paths(RIGHT), 2),
        (paths(), 0),
        (paths(RIGHT)._replace(tokens=b"\0\xff\xff\xff\xff\0\0\0", confidences=b"ab"), 1),
    ],
    ids=["unknown token", "K of 0", "beyond the text", "no paths", "misaligned separator"],
)
def test_an_unusable_tree_gives_a_plain_round(session, proposer, after):
    session.send(proposer, after=after)
    assert summary(session.step()) == PLAIN_ROUND


def test_a_recall_empties_the_queued_round_and_an_older_tree_cannot_undo_it(session):
    session.send(paths(RIGHT))
    session.send(tree_id=2)
    session.send(paths(RIGHT))
    assert summary(session.step()) == PLAIN_ROUND


def test_a_tree_that_arrives_during_a_step_applies_to_the_next(session):
    session.send(paths(WRONG))
    assert summary(session.step(lambda: session.send(paths(RIGHT), tree_id=2))) == (1, 3, OUTPUT[1:3])
    assert summary(session.step()) == (2, 3, OUTPUT[3:7])


def test_the_drafts_of_a_task_take_precedence(make):
    session = Decoding(make, credit=1)
    session.verifier.submit("r1", task(SOURCE, OUTPUT[:1], OUTPUT[1:2], round_id=2), 0)
    session.send(paths(RIGHT))
    assert summary(session.step()) == (0, 1, OUTPUT[1:3])


def test_a_follow_up_step_takes_its_branch_from_a_tree_that_arrived_after_its_planning():
    session = Decoding()
    session.send(paths(WRONG))
    session.overlapped_step(before_choice=lambda: session.send(paths(WRONG, RIGHT), tree_id=2))
    assert summary(session.overlapped_step()) == (2, 3, OUTPUT[3:7])


@pytest.mark.parametrize("proposers", [(), (paths((*OUTPUT[:3], EOS)),), (paths(OUTPUT[:12]),)])
def test_a_tree_between_the_engines_choice_and_the_commit_does_not_waste_the_follow_up_step(proposers):
    session = Decoding()
    session.send(paths(WRONG, RIGHT))
    session.overlapped_step(after_choice=lambda: session.send(*proposers, tree_id=2))
    assert summary(session.overlapped_step()) == (1, 3, OUTPUT[3:7])


def test_a_first_tree_that_just_misses_a_follow_up_step_joins_the_next():
    session = Decoding()
    session.overlapped_step(after_choice=lambda: session.send(paths(RIGHT)))
    assert summary(session.overlapped_step()) == (0, 0, OUTPUT[2:3])
    assert summary(session.overlapped_step()) == (1, 3, OUTPUT[3:7])


def test_a_recall_applies_to_a_session_that_stopped_after_the_engines_choice():
    session = Decoding()
    session.send(paths(WRONG, RIGHT))
    session.overlapped_step(after_choice=lambda: session.verifier.submit("r1", update(1), 0))
    assert session.verifier.complete(session.following, session.engine.step(session.following), 0).results == []
    session.send(tree_id=2)
    session.verifier.submit("r1", task(SOURCE, OUTPUT[:3], round_id=3), 0)
    assert summary(session.step()) == (0, 0, OUTPUT[3:4])


@pytest.mark.parametrize("step", [Decoding.step, Decoding.overlapped_step])
def test_rejection_mode_ignores_trees(step):
    session = Decoding(temperature=1.0, top_k=1, verification_mode=VerificationMode.REJECTION)
    session.send(paths(RIGHT))
    assert [summary(step(session)) for _ in range(2)] == [PLAIN_ROUND, (0, 0, OUTPUT[2:3])]


def test_with_relaxed_acceptance_the_engine_judges_a_trees_drafts():
    session = Decoding(relaxed_acceptance=0.5)
    session.send(paths(RIGHT))
    [piece] = session.verifier.plan(0).slices
    assert tuple(draft.token for draft in piece.drafts) == RIGHT[1:]


def test_with_relaxed_acceptance_only_a_step_without_drafts_follows_up():
    session = Decoding(relaxed_acceptance=0.5)
    session.overlapped_step()
    session.send(paths(RIGHT))
    assert session.verifier.follow_up().plan(session.engine.step(session.following)) is None


class Strict(Anything):
    """Allows ``num_valid`` drafts, and forces ``forced`` after the first token."""

    def __init__(self, num_valid, forced=()):
        self._num_valid = num_valid
        self._forced = forced
        self._num_committed = 0

    def num_valid_tokens(self, drafts):
        return min(self._num_valid, len(drafts))

    def forced(self, following):
        return self._forced if self._num_committed == 1 else ()

    def commit(self, tokens):
        self._num_committed += len(tokens)


class Broken(Anything):
    def num_valid_tokens(self, drafts):
        raise RuntimeError("the matcher failed")


def test_a_grammar_cuts_a_path(make):
    session = Decoding(make, grammar=Strict(2))
    session.send(paths(RIGHT))
    assert summary(session.step()) == (1, 2, OUTPUT[1:4])


def test_forced_tokens_are_not_attributed_to_the_tree(make):
    session = Decoding(make, grammar=Strict(0, OUTPUT[1:4]))
    session.send(paths((OUTPUT[0], EOS)))
    verdict = session.step()
    assert (verdict.drafter, *summary(verdict)) == (GRAMMAR, 0, 3, OUTPUT[1:5])


def test_a_grammar_that_fails_on_a_path_fails_its_session(make):
    session = Decoding(make, grammar=Broken())
    [result] = session.send(paths(RIGHT)) or delegating.run_step(session.verifier, session.engine)[0]
    assert (result.fence.round_id, result.outcome.reason) == (2, ResyncReason.FAILED)
    assert session.verifier.sessions == 0
    session.verifier.check_integrity()


def engines_request(verifier, engine):
    delegating.send_update(verifier, engine)
    [request] = engine.requests.runnable
    return request


@pytest.mark.parametrize("draft_step_us", [0, 1000])
def test_a_round_engine_gets_the_whole_tree(draft_step_us):
    session = Decoding(delegating.make_verifier)
    session.send(paths(RIGHT, max_k=2), draft_step_us=draft_step_us)
    request = engines_request(session.verifier, session.engine)
    assert request.next_drafts().tokens == RIGHT[1:3]
    assert request.buffer.chain(request.tokens, RIGHT[1:4]).drafts == RIGHT[4:]
    assert request.buffer.is_recent(len(request.tokens))


def test_a_verdict_names_the_tree_from_which_a_round_engine_took_its_drafts():
    session = Decoding(delegating.make_verifier)
    session.send(paths(WRONG), tree_id=2)
    step = BatchResult([0], [RIGHT[1:4]], [3], [0], {0: ChosenDrafts(RIGHT[1:3], b"ab", tree_id=1)})
    [result] = session.verifier.complete(step, 0)[0].results
    assert (*summary(result.outcome), result.outcome.confidences) == (1, 2, RIGHT[1:4], b"ab")


@pytest.mark.parametrize("forced", [(), OUTPUT[1:4]])
def test_a_round_engine_takes_nothing_of_a_path_that_the_grammar_forbids(forced):
    session = Decoding(delegating.make_verifier, grammar=Strict(0, forced))
    session.send(paths((OUTPUT[0], EOS, EOS), max_k=1))
    assert engines_request(session.verifier, session.engine).next_drafts().tokens == forced


@pytest.mark.parametrize(
    ("max_head_drafts", "num_accepted", "confidence", "is_used"),
    [(3, 0, 0.6, True), (3, 3, 0.6, False), (3, 3, 0.95, True), (3, 0, 0.2, False), (0, 3, 0.2, True)],
)
def test_a_chain_must_beat_what_the_head_has_gained(max_head_drafts, num_accepted, confidence, is_used):
    verifier, engine = delegating.make_verifier(head=HeadInfo("head", "weights"))
    verifier.open(SOURCE, 0)
    verifier.submit("r1", replace(task(SOURCE), credit=64, max_head_drafts=3), 0)
    delegating.step(verifier, engine)
    for _ in range(5):
        engines_request(verifier, engine).buffer.head.observe(num_accepted)
    verifier.submit("r1", replace(task(SOURCE), is_update=True, credit=64, max_head_drafts=max_head_drafts), 0)
    verifier.receive_trees("r1", trees_of([tree(SOURCE, paths(OUTPUT[1:4], confidence=confidence), after=1)]), 0)
    assert bool(engines_request(verifier, engine).next_drafts().tokens) == is_used


async def test_the_service_uses_a_tree_beside_a_malformed_one():
    malformed = tree(SOURCE, paths(WRONG)._replace(tokens=b"abc"), tree_id=4)
    async with served() as service:
        await service.open(SOURCE)
        stream = service.rounds()
        await stream.write(
            wire.to_verify_batch(
                "r1", [trees_of([malformed]), trees_of([tree(SOURCE, paths(RIGHT), tree_id=3)]), task(SOURCE)]
            )
        )
        [result], step = await read(stream)
    assert summary(result.outcome) == (3, 6, OUTPUT[:7])
    assert step.ended_us

"""A step whose lookup continued the head's drafts commits a round for each proposer."""

from dataclasses import replace

import pytest
from paceline.common.types.messages import HEAD, NGRAM, RoundStats
from paceline.common.types.workers import HeadInfo
from paceline.engine.round_engine import BatchResult

from tests.unit.verifier.round_engine_kit import make_verifier, step
from tests.unit.verifier.verifier_kit import opening, plain, task

# Two of the head's drafts, two of the lookup's three, and a correction. None is the first output, to serve as a stop.
TOKENS = tuple(token for token in range(1, 7) if token != plain(opening())[0][0])[:5]


def verdicts_of_one_step(**options):
    verifier, engine = make_verifier(HeadInfo("mtp", "h"), max_draft_tokens=8)
    verifier.open(source := opening(**options), 0.0)
    verifier.submit("r1", replace(task(source), credit=16, max_head_drafts=2, max_lookup_drafts=3), 0.0)
    step(verifier, engine)
    [request_id] = engine.computed
    result = BatchResult([request_id], [TOKENS], [5], [2], lookup_drafts={request_id: 3}, duration_s=0.01)
    output, _ = verifier.complete(result, 0.0)
    verifier.check_integrity()
    return [item.outcome for item in output.results]


def test_each_token_names_its_proposer_and_the_statistics_count_one_step():
    verdicts = verdicts_of_one_step(max_tokens=100)
    assert [(one.drafter, one.tokens, one.verify_len, one.accepted) for one in verdicts] == [
        (HEAD, TOKENS[:2], 2, 2),
        (NGRAM, TOKENS[2:], 3, 2),
    ]
    stats = RoundStats()
    for verdict in verdicts:
        stats.add(verdict, verdict.verify_len, missed=False)
    assert (stats.rounds, list(stats.per_round_verified), list(stats.per_round_accepted)) == (1, [5], [4])


@pytest.mark.parametrize("length", range(1, 6))
@pytest.mark.parametrize("reason", ["length", "stop"])
def test_the_output_can_end_at_any_token_of_either_round(reason, length):
    limit = {"max_tokens": 1 + length} if reason == "length" else {"stop_token_ids": (TOKENS[length - 1],)}
    verdicts = verdicts_of_one_step(**{"max_tokens": 100} | limit)
    assert tuple(token for verdict in verdicts for token in verdict.tokens) == TOKENS[:length]
    assert [verdict.finish is not None for verdict in verdicts] == [False] * (len(verdicts) - 1) + [True]

"""With relaxed acceptance, one lossy round marks the whole response lossy in every output format."""

import pytest
from paceline.common.types.messages import Finish, FinishReason, RoundStats, TokenSource, Verdict
from paceline.common.types.requests import Chunk, Committed, Completed, Started
from paceline.router.grpc.wire import to_response
from paceline.router.http.metrics import ContributingModels, record

STARTED = Started("r", "s", "m", "f", "c", (1,), 7, 1)


@pytest.mark.parametrize("rounds", [[False, True, False], [False, False]])
def test_a_response_is_lossy_if_any_round_was(rounds: list[bool]) -> None:
    stats = RoundStats()
    for index, lossy in enumerate(rounds):
        stats.add(Verdict((5,), (TokenSource.ACCEPTED,), 1, 1, lossy=lossy), drafted=1, missed=False)
        verdict = Verdict((5,), (TokenSource.ACCEPTED,), 1, 1, verifier_model_id="m", lossy=lossy)
        event = Committed(index, verdict, index, 1, drafted=1, drafter="ngram", proposer_model_id="d")
        assert to_response(Chunk.of([event])).tokens.lossy == lossy
    completed = Completed(Finish(FinishReason.LENGTH), 1, len(rounds), stats)
    assert to_response(completed).completed.lossy == any(rounds)
    assert record(STARTED, completed, ContributingModels())["lossy"] == any(rounds)

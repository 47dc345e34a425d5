"""The simulated GPU of `bench vllm_pace`."""

import pytest

from bench.vllm_engine.timed_device import STEP_S, HashedText, StepQueue


def test_queued_steps_run_back_to_back_and_idle_time_is_lost():
    queue = StepQueue()
    ends = [queue.submit(now * STEP_S) / STEP_S for now in (10, 10.1, 11.9, 20)]
    assert ends == pytest.approx([11, 12, 13, 21])


@pytest.mark.parametrize("num_correct", range(4))
def test_drafts_change_only_the_number_of_tokens_of_a_step(num_correct):
    plain, drafted = HashedText([1, 2]), HashedText([1, 2])
    tokens = [token for _ in range(5) for token in plain.verify()]
    assert len(set(tokens)) == 5
    assert drafted.verify([*tokens[:num_correct], 0, *tokens[num_correct + 1 :]]) == tokens[: num_correct + 1]
    assert drafted.verify() == HashedText([1, 2, *tokens[: num_correct + 1]]).verify() == [tokens[num_correct + 1]]

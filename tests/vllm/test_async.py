"""Async scheduling on two ranks, on a hybrid model, in bf16, and on a device that lags behind the host."""

from contextlib import closing, contextmanager

import psutil
import pytest
import torch
from paceline.engine.round_engine import EngineFailed
from paceline.engine.round_probe import runs_ahead_correctly

from tests.engine_contract.harness import Harness, params, random_prompt
from tests.engine_contract.suite import SEEDED
from tests.support.waiting import PATIENCE_S
from tests.vllm.async_suite import accepted_counts, run_on_credit
from tests.vllm.kit import K, load_here, save_tiny, verifier_config
from tests.vllm.test_models import DEEPSEEK, MAMBA2


@contextmanager
def serve(folder, *args, model_config=None):
    model = save_tiny(folder, model_config)
    config = verifier_config(folder, *args)
    loaded = load_here(config)
    with closing(loaded.engine):
        yield Harness(config, loaded, model)


def check(harness, options=SEEDED):
    assert not harness.engine.needs_exact_lengths
    session = harness.open(random_prompt(1), params(max_tokens=2 * K + 4, **options))
    assert accepted_counts(harness, session, session.expected[1:]) == [0, 0, K, K]
    sessions = [harness.open(random_prompt(seed), params(**options)) for seed in (2, 3)]
    run_on_credit(harness, *sessions)
    assert [session.tokens for session in sessions] == [session.expected for session in sessions]


def test_two_ranks_align_drafts_and_an_idle_engine_notices_a_dead_one(tmp_path):
    others = set(psutil.Process().children())
    with serve(tmp_path, "--tensor-parallel-size=2") as harness:
        check(harness)
        next(child for child in psutil.Process().children() if child not in others and "Worker" in child.name()).kill()
        assert harness.engine._rank_died.wait(PATIENCE_S)
        with pytest.raises(EngineFailed, match="has died"):
            harness.engine.step()


def test_a_recurrent_state_follows_steps_in_flight(tmp_path):
    with serve(tmp_path, "--no-enable-prefix-caching", model_config=MAMBA2) as harness:
        check(harness)


def test_the_probe_notices_a_backend_that_takes_lengths_from_the_host(tmp_path):
    with serve(tmp_path, model_config=DEEPSEEK) as harness:
        assert runs_ahead_correctly(harness.engine)
        harness.engine.needs_exact_lengths = False
        assert not runs_ahead_correctly(harness.engine)


def test_bfloat16(tmp_path):
    """At this temperature, the two implementations' rounding is far smaller than the noise."""
    with serve(tmp_path, "--dtype=bfloat16") as harness:
        harness.model.to(torch.bfloat16)
        check(harness, {"temperature": 5.0, "seed": 1})


class LaggingDevice:
    """Reads a step's inputs and runs it only when its output is awaited, which is after the next has been launched."""

    def __init__(self, executor):
        self.executor = executor
        self.queued = []
        self.max_queued = 0

    def execute_model(self, schedule, non_block):
        self.queued.append([schedule, None])
        self.max_queued = max(self.max_queued, len(self.queued))
        return self

    def sample_tokens(self, masks, non_block):
        self.queued[-1][1] = masks
        return self

    def result(self):
        schedule, masks = self.queued.pop(0)
        return self.executor.execute_model(schedule) or self.executor.sample_tokens(masks)

    def shutdown(self):
        self.executor.shutdown()


def test_inputs_stay_intact_until_the_device_copies_them(tmp_path):
    with serve(tmp_path) as harness:
        device = harness.engine.core.model_executor = LaggingDevice(harness.engine.core.model_executor)
        check(harness)
        assert device.max_queued == 2

"""Where drafting ahead is allowed, and the running calibration error."""

import random

import pytest
from paceline.common.runtime.machine.resources import available_cpus, local_resources
from paceline.common.types import wire
from paceline.common.types.workers import ComputeResources
from paceline.speculation.calibration import MIN_TOKENS, RunningCalibration
from paceline.speculation.processors import may_draft_ahead


def cpu(cpus, threads, host="a"):
    return ComputeResources(host, frozenset(cpus), threads)


def gpu(*uuids):
    return ComputeResources("a", gpus=frozenset(uuids))


@pytest.mark.parametrize(
    ("verifier", "draft", "others", "allowed"),
    [
        (cpu([0, 1], 2), cpu([0, 1], 2), [], False),
        (cpu([0, 1], 2), cpu([0, 1], 2, host="b"), [], True),
        (cpu([0], 1), cpu([1], 1), [], True),
        (cpu([0, 1], 1), cpu([0, 1], 1), [], True),
        (cpu([0, 1], 1), cpu([0, 1], 1), [cpu([0, 1], 1)], False),
        (cpu([0, 1], 1), cpu([0, 1], 1), [cpu([2, 3], 2), cpu([0, 1], 2, host="b"), None], True),
        (gpu("x", "y"), gpu("y"), [], False),
        (gpu("x"), gpu("y"), [], True),
        (gpu("x"), cpu([0, 1], 2), [], True),
        (None, cpu([0], 1), [], False),
    ],
)
def test_drafting_ahead_needs_processors_that_the_verifier_does_not_use(verifier, draft, others, allowed):
    workers = [verifier, draft, *others]
    assert may_draft_ahead("auto", verifier, draft, workers) == allowed
    assert may_draft_ahead("always", verifier, draft, workers)
    assert not may_draft_ahead("never", verifier, draft, workers)


def test_two_workers_on_all_of_this_machines_cores_compete_after_a_round_trip():
    resources = wire.from_resources(wire.to_resources(local_resources(threads=len(available_cpus()))))
    assert not may_draft_ahead("auto", resources, resources, [resources, resources])
    assert local_resources(gpus=["GPU-12ab"]).gpus == local_resources(gpus=["12ab"]).gpus


@pytest.mark.parametrize(("claimed", "error"), [(0.6, 0.0), (0.9, 0.375), (1.0, 0.52)])
def test_the_running_error_is_the_gap_between_claimed_and_observed_survival(claimed, error):
    rng, calibration = random.Random(1), RunningCalibration()
    for count in range(0, 20_000, 2):
        assert (calibration.error is None) == (count < MIN_TOKENS)
        accepted = next((position for position in range(2) if rng.random() >= 0.6), 2)
        calibration.add((claimed,) * 3, 2, accepted)
    assert calibration.error == pytest.approx(error, abs=0.03)

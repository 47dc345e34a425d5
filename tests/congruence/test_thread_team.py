"""Kernels on a held team of threads against the same kernels on teams of their own."""

import time

import pytest
import torch
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.linear import NativeLinear


@pytest.fixture(params=[1, 2, 3])
def kernels(request):
    found = native.kernels(torch.bfloat16, torch.device("cpu"))
    if found is None:
        pytest.skip("no native kernels on this machine")
    before = torch.get_num_threads()
    torch.set_num_threads(request.param)
    yield found
    torch.set_num_threads(before)


def pipeline(kernels):
    """Serial and parallel kernels, with torch operations and a pause in which the workers fall asleep."""
    generator = torch.Generator().manual_seed(0)
    weight, rows = (torch.randn(count, 64, generator=generator).bfloat16() for count in (256, 9))
    linear = NativeLinear(weight, None, kernels=kernels)

    def run():
        gated = kernels.gate(linear(kernels.norm(rows, weight[0], 1e-5)))
        time.sleep(0.005)
        return torch.cat([kernels.gate(gated[:1]), linear(kernels.gate(gated))[:, :64]])

    return run


def test_held_and_nested_teams_give_identical_results(kernels):
    run = pipeline(kernels)
    expected = run()
    assert torch.equal(kernels.team.hold(run), expected)
    assert torch.equal(kernels.team.hold(lambda: kernels.team.hold(run)), expected)


def test_an_error_reaches_the_caller_and_releases_the_team(kernels):
    run = pipeline(kernels)
    expected = run()

    def fail():
        run()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        kernels.team.hold(fail)
    assert torch.equal(run(), expected)

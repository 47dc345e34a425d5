"""Kernels give the same results on a held thread team as when each starts its own team."""

import time

import pytest
import torch
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.linear import NativeLinear


@pytest.fixture(params=[1, 2, 3])
def kernels(request):
    loaded = native.kernels(torch.bfloat16, torch.device("cpu"))
    if loaded is None:
        pytest.skip("no native kernels on this machine")
    num_threads = torch.get_num_threads()
    torch.set_num_threads(request.param)
    yield loaded
    torch.set_num_threads(num_threads)


def pipeline(kernels):
    """Return a function that mixes serial and parallel kernels, torch operations and a pause that idles the team."""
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

"""Functions run as graphs of fixed shapes, or eagerly if a graph cannot reproduce them."""

import pytest
import torch
from paceline.engine.graphs import GraphedFunction, buckets
from paceline.engine.transfer import index_tensor

from tests.support.frozen_graphs import FrozenCapture

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def _inference_mode():
    with torch.inference_mode():
        yield


def captured(function, capture):
    graphed = GraphedFunction("f", lambda x: (function(x),), CPU)
    graphed.capture(capture, [(2,), (4,)], lambda generator, size: [torch.randn(size, generator=generator)])
    return lambda *values: graphed(torch.tensor(values, dtype=torch.float32))[0]


def test_buckets_double_up_to_the_limit():
    assert [buckets(1), buckets(8), buckets(20, start=3)] == [[1], [1, 2, 4, 8], [3, 6, 12, 20]]


def test_the_smallest_graph_that_fits_runs_and_larger_inputs_run_eagerly():
    padded_size = captured(lambda x: x + len(x), FrozenCapture())
    assert [int(padded_size(*[0] * size)[0]) for size in range(1, 7)] == [2, 2, 4, 4, 5, 6]


def test_a_call_neither_sees_earlier_inputs_nor_changes_earlier_results():
    add_total = captured(lambda x: x + x.sum(), FrozenCapture())
    first, second = add_total(1, 2, 3, 4), add_total(1, 1, 1)
    assert (first.tolist(), second.tolist()) == ([11, 12, 13, 14], [4, 4, 4])


def test_a_graph_reads_the_memory_and_python_values_that_it_was_captured_with():
    state = {"bias": torch.ones(1), "scale": 2}
    function = captured(lambda x: x * state["scale"] + state["bias"], FrozenCapture())
    state["bias"].fill_(5)
    state.update(bias=torch.zeros(1), scale=100)
    assert function(1).tolist() == [7]


UNCAPTURABLE = {
    "item": lambda x: x * x.max().item(),
    "branch": lambda x: x if x.sum() > 0 else -x,
    "tolist": lambda x: x + x.tolist()[0],
    "mask": lambda x: x + x[x > 0].sum(),
    "nonzero": lambda x: x + len(torch.where(x > 0)[0]),
    "slice": lambda x: x + x[: x.argmax()].sum(),
    "upload": lambda x: x + index_tensor([1], CPU),
}


@pytest.mark.parametrize("kind", UNCAPTURABLE)
def test_a_function_that_needs_the_host_falls_back_to_eager(kind, caplog):
    function = captured(UNCAPTURABLE[kind], FrozenCapture())
    assert "not permitted while capturing" in caplog.text
    assert torch.equal(function(1, -2, 3), UNCAPTURABLE[kind](torch.tensor([1.0, -2.0, 3.0])))


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
@pytest.mark.parametrize("broken", [1, 2])
def test_one_graph_that_repeats_its_first_result_causes_a_fallback(broken, dtype, caplog):
    frozen = FrozenCapture()

    def capture(run):
        replay = frozen(run)
        replay()
        return (lambda: None) if frozen.num_graphs == broken else replay

    function = captured(lambda x: (100 * x).to(dtype), capture)
    assert "wrong results" in caplog.text
    assert (function(1).tolist(), function(1, 2, 3).tolist()) == ([100], [100, 200, 300])

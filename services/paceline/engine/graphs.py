"""Runs functions of tensors as CUDA graphs, which replace hundreds of kernel launches by one.

A graph repeats fixed kernels on fixed addresses. Inputs are therefore padded to one of a few sizes, the buckets, and
copied into static buffers. Only ``CudaCapture`` needs a GPU.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.engine.transfer import upload

log = logging.getLogger(__name__)

Capture = Callable[[Callable[[], None]], Callable[[], None]]
"""Records the kernels that a function launches, and returns a function that replays them."""

_MAX_RELATIVE_ERROR = 0.05  # atomic additions run in any order, which bfloat16 layers amplify


class CudaCapture:
    """Implements ``Capture``. Its graphs share their temporary memory, so they must not run concurrently."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._pool = torch.cuda.graph_pool_handle()

    def __call__(self, run: Callable[[], None]) -> Callable[[], None]:
        torch.cuda.synchronize(self._device)
        with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            run()  # cuBLAS allocates a workspace on its first use of a stream
            graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(graph, self._pool, self._stream, capture_error_mode="thread_local"):
                run()
        return graph.replay


def buckets(limit: int, start: int = 1) -> list[int]:
    """Return sizes that double from ``start``, and end with ``limit``."""
    return [*(start << shift for shift in range(limit.bit_length()) if start << shift < limit), limit]


@dataclass(frozen=True, slots=True)
class _Graph:
    sizes: tuple[int, ...]  # the rows of each input
    inputs: Sequence[Tensor]
    outputs: Sequence[Tensor]
    replay: Callable[[], None]

    def run(self, inputs: Sequence[Tensor]) -> tuple[Tensor, ...]:
        for buffer, size, tensor in zip(self.inputs, self.sizes, inputs, strict=True):
            num_rows = tensor.shape[0]
            buffer[:num_rows].copy_(tensor)
            if num_rows < size:
                buffer[num_rows:].zero_()
        self.replay()
        return tuple(output[: inputs[0].shape[0]].clone() for output in self.outputs)


class GraphedFunction:
    """Replays the smallest graph that fits its inputs. Without one, it calls the function.

    The function must have no side effects, and rows of zeros appended to its inputs must not affect the other rows.
    Each output has one row per row of the first input. Any other tensor that it reads may only be changed in place.
    """

    def __init__(self, name: str, function: Callable[..., tuple[Tensor, ...]], device: torch.device) -> None:
        self._name = name
        self._function = function
        self._device = device
        self._graphs: list[_Graph] = []  # smallest first

    def __call__(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        sizes = [tensor.shape[0] for tensor in inputs]
        for graph in self._graphs:
            if all(map(int.__le__, sizes, graph.sizes)):
                return graph.run(inputs)
        return self._function(*inputs)

    @torch.inference_mode()
    def capture(
        self, capture: Capture, shapes: Iterable[tuple[int, ...]], example: Callable[..., Sequence[Tensor]]
    ) -> None:
        """Capture one graph per shape. They are kept only if each matches eager execution on new inputs.

        Args:
            example: Returns random inputs on the CPU, given a ``torch.Generator`` and the sizes of a shape.
        """
        generator = torch.Generator().manual_seed(0)

        def inputs(shape: tuple[int, ...]) -> list[Tensor]:
            return [upload(tensor, self._device) for tensor in example(generator, *shape)]

        try:
            # The largest goes first, so that the others fit into its temporary memory.
            graphs = {shape: self._record(capture, inputs(shape)) for shape in sorted(shapes, reverse=True)}
            wrong = [shape for shape, graph in graphs.items() if not self._matches_eager(graph, inputs(shape))]
        except RuntimeError as error:  # includes running out of memory
            log.warning("%s runs without CUDA graphs, which is slower: capture failed: %s", self._name, error)
            return
        if wrong:
            log.warning("%s runs without CUDA graphs, which is slower: wrong results at sizes %s", self._name, wrong)
            return
        self._graphs = list(reversed(graphs.values()))
        log.info("%s runs as %d CUDA graphs", self._name, len(graphs))

    def _record(self, capture: Capture, inputs: Sequence[Tensor]) -> _Graph:
        # Allocated outside the graph, whose own memory the other graphs reuse.
        outputs = [torch.empty_like(output) for output in self._function(*inputs)]

        def run() -> None:
            for buffer, output in zip(outputs, self._function(*inputs), strict=True):
                buffer.copy_(output)

        return _Graph(tuple(map(len, inputs)), inputs, outputs, capture(run))

    def _matches_eager(self, graph: _Graph, inputs: Sequence[Tensor]) -> bool:
        return all(map(_is_close, graph.run(inputs), self._function(*inputs)))


def _is_close(actual: Tensor, expected: Tensor) -> bool:
    if not expected.is_floating_point():
        return torch.equal(actual, expected)
    return bool((actual - expected).abs().max() <= _MAX_RELATIVE_ERROR * expected.abs().max())

"""Samples one draft token per session on the device, in shapes that CUDA graphs can capture."""

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from paceline.common.types.params import SamplingParams
from paceline.engine.graphs import Capture, GraphedFunction, buckets
from paceline.engine.sampling.device_sampler import DeviceSampler, sample_subset, sort_depth
from paceline.engine.sampling.sampler import NO_TOKEN, Row
from paceline.engine.transfer import index_tensor, upload

# Each needs other kernels: no noise, no sort, a partial sort and a full sort.
_VARIANTS = {
    "greedy": SamplingParams(temperature=0.0),
    "temperature": SamplingParams(temperature=1.0),
    "top-k": SamplingParams(temperature=1.0, top_k=5),
    "top-p": SamplingParams(temperature=1.0, top_p=0.9),
}
_GREEDY = -1  # in place of a sort depth


class StepSampler:
    """Samples greedy and seeded rows without logits processors. ``target_ids`` [Vd] is the draft vocabulary."""

    def __init__(self, target_ids: Tensor, vocab_size: int) -> None:
        self._target_ids = target_ids
        self._vocab_size = vocab_size
        self._device = device = target_ids.device
        self._sampler = DeviceSampler(vocab_size, lambda array: upload(torch.from_numpy(array), device))
        self._sampler.warm_up(max_rows=2)  # otherwise the first round would load kernels and upload constants
        self._variants = {self._depth(params): name for name, params in _VARIANTS.items()}
        self._functions = {
            depth: GraphedFunction(f"the drafter's {name} sampler", partial(self._sample, depth), device)
            for depth, name in self._variants.items()
        }

    def capture(self, capture: Capture, max_sessions: int, dtype: torch.dtype) -> None:
        def example(params: SamplingParams, generator: torch.Generator, num_rows: int) -> tuple[Tensor, ...]:
            logits = torch.randn(num_rows, len(self._target_ids), generator=generator).to(dtype)
            choices, positions = torch.randint(1000, (2, num_rows), generator=generator)
            return logits, self._options([Row(params, 0, choice) for choice in choices.tolist()]), positions

        shapes = [(size,) for size in buckets(max_sessions)]
        for depth, name in reversed(self._variants.items()):
            self._functions[depth].capture(capture, shapes, partial(example, _VARIANTS[name]))

    def begin(self, rows: Sequence[Row]) -> Callable[[int, Tensor], Tensor]:
        """Return a function from a step and its logits [S, Vd] to target ids [S], or NO_TOKEN if not finite."""
        sample = self._functions[max(self._depth(row.params) for row in rows)]
        options = upload(self._options(rows), self._device)
        positions = index_tensor([row.position for row in rows], self._device)
        return lambda step, logits: sample(logits, options, positions + step)[0]

    def _depth(self, params: SamplingParams) -> int:
        return _GREEDY if params.greedy else sort_depth(params.top_k, params.top_p, self._vocab_size)

    def _options(self, rows: Sequence[Row]) -> Tensor:
        return torch.tensor([self._sampler.encode_row(row) for row in rows], dtype=torch.float64)

    def _sample(self, depth: int, logits: Tensor, options: Tensor, positions: Tensor) -> tuple[Tensor]:
        if depth == _GREEDY:
            tokens = self._target_ids[logits.argmax(1)]
        else:
            tokens = sample_subset(
                logits.float(), self._target_ids, options, positions, vocab_size=self._vocab_size, depth=depth
            )
        return (torch.where(logits.amax(1).isfinite(), tokens, NO_TOKEN),)

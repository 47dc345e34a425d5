"""A draft model's K steps as one loop on a device, with one copy to the host at its end.

Each step's tokens are the next step's input without leaving the device. Positions, slots and page tables do not depend
on them, so the host prepares and enqueues a step while the device still computes the previous one.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import chain

import numpy as np
import torch
from torch import Tensor

from paceline.engine.chains import ChainBatch, Chains, runners_up_among
from paceline.engine.interface import DraftLoopResult, DraftSequence, Slice, StepPlan
from paceline.engine.sampling.alternatives import likeliest_tokens, rank_shortlist, runners_up_of, shortlist
from paceline.engine.sampling.device_sampler import DeviceSampler
from paceline.engine.sampling.sampler import NO_TOKEN, Row
from paceline.engine.transfer import index_tensor, upload

_Step = tuple[list[int], list[Row], Tensor, Tensor]  # the indices of its sequences, their rows, samples and logits
_PLACEHOLDER = (0,)  # stands for a token that only the device knows


class LoopSampler:
    """Samples greedy and seeded rows without logits processors, and leaves the tokens on the device."""

    def __init__(self, vocab_size: int, device: torch.device, compile_backend: str | None = None) -> None:
        self._device = device
        self._sampler = DeviceSampler(
            vocab_size, lambda array: upload(torch.from_numpy(array), device), compile_backend=compile_backend
        )
        self._sampler.warm_up(max_rows=2)  # otherwise the first round would load kernels and upload constants

    def __call__(self, logits: Tensor, rows: Sequence[Row]) -> Tensor:
        """Map float32 logits [R, V] to int64 [R], with NO_TOKEN where they are not finite."""
        peaks, tokens = logits.max(1)
        if seeded := [index for index, row in enumerate(rows) if not row.params.greedy]:
            positions = index_tensor([row.position for row in rows], self._device)
            options = np.array([self._sampler.encode_row(rows[index]) for index in seeded], dtype=np.float64)
            for indices, sampled in self._sampler.sample(logits, positions, np.array(seeded), options):
                tokens.index_copy_(0, indices, sampled)
        return torch.where(peaks.isfinite(), tokens, NO_TOKEN)


class DeviceDraftLoop:
    """Implements ``DraftLoop`` and ``ChainStepper``.

    Args:
        forward: runs a plan and returns its logits. A tensor of tokens, if given, replaces those of the plan.
    """

    def __init__(self, forward: Callable[[StepPlan, Tensor | None], Tensor], sample: LoopSampler) -> None:
        self._forward = forward
        self._sample = sample

    @torch.inference_mode()
    def run(self, sequences: Sequence[DraftSequence], lengths: Sequence[int]) -> DraftLoopResult:
        started = time.perf_counter()
        indices = []
        outputs = []
        for active, _, sampled, logits in self._steps(sequences, lengths):
            indices += active
            outputs.append(_with_confidences(sampled, logits))
        tokens: list[list[int]] = [[] for _ in sequences]
        confidences: list[list[float]] = [[] for _ in sequences]
        for index, (token, confidence) in zip(indices, torch.cat(outputs).tolist(), strict=True):
            tokens[index].append(int(token))
            confidences[index].append(confidence)
        return DraftLoopResult(tokens, confidences, time.perf_counter() - started)

    @torch.inference_mode()
    def start(self, batch: ChainBatch, clock: Callable[[], float]) -> Callable[[], Chains]:
        started_s = clock()
        steps = self._steps(batch.filled_sequences(), batch.lengths.tolist())
        first = next(steps)
        return lambda: self._finish(batch, chain([first], steps))._replace(duration_s=clock() - started_s)

    @torch.inference_mode()
    def _finish(self, batch: ChainBatch, enqueued: Iterator[_Step]) -> Chains:
        count = batch.num_runners_up
        indices = []
        steps = []
        all_rows = []
        outputs = []
        shortlists = []
        for step, (active, rows, sampled, logits) in enumerate(enqueued):
            indices += active
            steps += [step] * len(active)
            all_rows += rows
            outputs.append(_with_confidences(sampled, logits))
            if count:
                shortlists.append(shortlist(logits, 1 + count))
        columns = [torch.cat(outputs)]
        if count:  # for all steps at once, because uploading their sampling options waits for the device
            scores, tokens = (torch.cat(parts) for parts in zip(*shortlists, strict=True))
            columns += [part.double() for part in rank_shortlist(scores, tokens, all_rows, 1 + count)]
        on_host = np.array(torch.cat(columns, dim=1).tolist())
        chains = Chains.empty(batch)
        chains.tokens[indices, steps] = on_host[:, 0]
        chains.confidences[indices, steps] = on_host[:, 1]
        if count:
            likeliest, probabilities = np.hsplit(on_host[:, 2:], 2)
            others, odds = runners_up_among(likeliest, probabilities, on_host[:, 0])
            chains.runners_up[indices, steps, : others.shape[1]] = others
            chains.odds[indices, steps, : others.shape[1]] = odds
        return chains

    def _steps(self, sequences: Sequence[DraftSequence], lengths: Sequence[int]) -> Iterator[_Step]:
        """Enqueue one step after another, without waiting for any."""
        # Longest first, so that the sequences of a step are a prefix of the previous step's.
        order = sorted(range(len(sequences)), key=lambda index: -lengths[index])
        sampled: Tensor | None = None
        for step in range(max(lengths)):
            active = [index for index in order if lengths[index] > step]
            slices = tuple(_slice(sequences[index], step) for index in active)
            # A failed row's negative token must not reach the embedding: on CUDA that would end the process.
            inputs = None if sampled is None else sampled[: len(active)].clamp(min=0)
            logits = self._forward(StepPlan(step, slices), inputs).float()
            rows = _rows(slices)
            sampled = self._sample(logits, rows)
            yield active, rows, sampled, logits


class DeviceDraftStepper:
    """Implements ``DraftStepper``, for callers that need each token on the host. The logits stay on the device."""

    def __init__(self, forward: Callable[[StepPlan], Tensor], sample: LoopSampler) -> None:
        self._forward = forward
        self._sample = sample

    @torch.inference_mode()
    def step(self, sequences: Sequence[DraftSequence]) -> float:
        started = time.perf_counter()
        slices = tuple(_slice(sequence, 0) for sequence in sequences)
        logits, rows = self._forward(StepPlan(0, slices)).float(), _rows(slices)
        outputs = _with_confidences(self._sample(logits, rows), logits)
        count = max(sequence.num_runners_up for sequence in sequences)
        likeliest = likeliest_tokens(logits, rows, 1 + count) if count else ()
        for row, (sequence, (token, confidence)) in enumerate(zip(sequences, outputs.tolist(), strict=True)):
            sequence.sampled, sequence.confidence, sequence.logits = int(token), confidence, logits[row]
            sequence.runners_up = runners_up_of(likeliest[row], int(token))[: sequence.num_runners_up] if count else ()
        return time.perf_counter() - started

    def run_consecutively(self, steps: Callable[[], None]) -> None:
        steps()


def _with_confidences(sampled: Tensor, logits: Tensor) -> Tensor:
    """Return float64 [R, 2], so that one copy takes both to the host."""
    return torch.stack((sampled.double(), logits.softmax(1).amax(1).double()), dim=1)


def _rows(slices: Sequence[Slice]) -> list[Row]:
    return [Row(piece.sampling, piece.first_noise_position, piece.choice) for piece in slices]


def _slice(sequence: DraftSequence, step: int) -> Slice:
    start = sequence.start + len(sequence.pending) + step - 1 if step else sequence.start
    tokens = _PLACEHOLDER if step else tuple(sequence.pending)
    return Slice(sequence.session_id, start, tokens, 1, sequence.sampling, sequence.prompt_len, sequence.choice)

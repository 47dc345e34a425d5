"""Continuous batching of capture requests, without speculation."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from paceline.engine.interface import Engine, Slice, StepPlan
from paceline.engine.kv_cache.pages import KvRequest
from paceline.training.capture.dialogue import TurnRequest
from paceline.types.errors import InvalidRequest


@dataclass(slots=True)
class _Running:
    """A running request. Its KV cache holds ``tokens[:num_computed_tokens]``, which excludes at least the last one."""

    request: TurnRequest
    tokens: list[int]  # the prompt, followed by the output so far
    num_computed_tokens: int

    @property
    def num_pending_tokens(self) -> int:
        return len(self.tokens) - self.num_computed_tokens

    def next_slice(self, num_tokens: int) -> Slice:
        start = self.num_computed_tokens
        return Slice(
            session_id=self.request.session_id,
            start=start,
            tokens=tuple(self.tokens[start : start + num_tokens]),
            samples=1 if num_tokens == self.num_pending_tokens else 0,
            sampling=self.request.sampling,
            prompt_len=len(self.request.prompt),
            choice=self.request.choice,
        )


class Batcher:
    """Runs up to ``concurrency`` requests at a time on an engine that nothing else uses.

    The caller appends to ``waiting``, and bounds its length by doing so only while ``has_capacity`` is true.
    """

    def __init__(self, engine: Engine, *, concurrency: int, step_tokens: int) -> None:
        if not 1 <= concurrency <= step_tokens:
            raise InvalidRequest("step_tokens", expected=f"at least the concurrency ({concurrency})", got=step_tokens)
        self.waiting: deque[TurnRequest] = deque()
        self._running: list[_Running] = []
        self._engine = engine
        self._concurrency = concurrency
        self._step_tokens = step_tokens
        self._eos_token_ids = frozenset(engine.info.eos_token_ids)
        self._num_steps = 0

    @property
    def has_capacity(self) -> bool:
        return len(self._running) + len(self.waiting) < self._concurrency

    @property
    def busy(self) -> bool:
        return bool(self._running or self.waiting)

    def step(self) -> Iterator[tuple[TurnRequest, list[int]]]:
        """Run one forward pass, and yield the requests that it finished with their output tokens.

        Raises InvalidRequest if a request does not fit in the KV cache.
        """
        self._admit()
        scheduled = list(self._schedule())
        self._num_steps += 1
        result = self._engine.step(StepPlan(self._num_steps, tuple(chunk for _, chunk in scheduled)))
        for (running, chunk), sampled in zip(scheduled, result.samples, strict=True):
            running.num_computed_tokens = chunk.end
            if sampled:
                if chunk.end == len(running.request.prompt):  # other prompts may share this prefix
                    self._engine.publish(running.request.session_id, running.tokens, chunk.end)
                running.tokens.extend(sampled)
        finished = [running for running in self._running if self._is_finished(running)]
        self._running = [running for running in self._running if not self._is_finished(running)]
        for running in finished:
            self._engine.free(running.request.session_id)
            yield running.request, running.tokens[len(running.request.prompt) :]

    def _is_finished(self, running: _Running) -> bool:
        num_output_tokens = len(running.tokens) - len(running.request.prompt)
        at_limit = num_output_tokens == running.request.sampling.max_tokens
        return num_output_tokens > 0 and (at_limit or running.tokens[-1] in self._eos_token_ids)

    def _admit(self) -> None:
        while self.waiting and len(self._running) < self._concurrency:
            request = self.waiting[0]
            length = len(request.prompt) + request.sampling.max_tokens
            num_cached_tokens = self._engine.admit(KvRequest(request.session_id, request.prompt, length))
            if num_cached_tokens is None:
                if not self._running:
                    raise InvalidRequest("kv_tokens", expected=f"at least {length}", got=self._engine.info.kv_tokens)
                return
            self._running.append(_Running(self.waiting.popleft(), list(request.prompt), num_cached_tokens))

    def _schedule(self) -> Iterator[tuple[_Running, Slice]]:
        """Schedule the decodes first, then fill the remaining token budget with prefill chunks."""
        token_budget = self._step_tokens
        for running in sorted(self._running, key=lambda running: running.num_pending_tokens > 1):
            if num_tokens := min(running.num_pending_tokens, token_budget):
                yield running, running.next_slice(num_tokens)
                token_budget -= num_tokens

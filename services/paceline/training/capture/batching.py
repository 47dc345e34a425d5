"""Continuous batching of capture requests, without speculation."""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from paceline.common.files.completions import CapturedCompletion
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import TokenLogprobs
from paceline.engine.interface import Engine, Slice, StepPlan
from paceline.engine.kv_cache.pages import KvRequest
from paceline.training.capture.dialogue import TurnRequest


@dataclass(slots=True)
class _Running:
    """A running request. Its KV cache holds ``tokens[:num_computed_tokens]``, which excludes at least the last one."""

    request: TurnRequest
    tokens: list[int]  # the prompt, followed by the output so far
    num_computed_tokens: int
    logprobs: list[TokenLogprobs] = field(default_factory=list)

    @property
    def output(self) -> list[int]:
        return self.tokens[len(self.request.prompt) :]

    @property
    def num_pending_tokens(self) -> int:
        return len(self.tokens) - self.num_computed_tokens

    def complete(self) -> CapturedCompletion:
        return self.request.dialogue.complete_turn(self.request, self.output, self.logprobs)

    def next_slice(self, num_tokens: int, top_logprobs: int | None) -> Slice:
        start = self.num_computed_tokens
        return Slice(
            session_id=self.request.session_id,
            start=start,
            tokens=tuple(self.tokens[start : start + num_tokens]),
            samples=1 if num_tokens == self.num_pending_tokens else 0,
            sampling=self.request.sampling,
            prompt_len=len(self.request.prompt),
            choice=self.request.choice,
            logprobs=top_logprobs,
        )


class Batcher:
    """Runs up to ``concurrency`` requests at a time on an engine that nothing else uses.

    The caller appends to ``waiting``, and bounds its length by doing so only while ``has_capacity`` is true.
    """

    def __init__(self, engine: Engine, *, concurrency: int, step_tokens: int, top_logprobs: int | None = None) -> None:
        if not 1 <= concurrency <= step_tokens:
            raise InvalidRequest("step_tokens", expected=f"at least the concurrency ({concurrency})", got=step_tokens)
        self.waiting: deque[TurnRequest] = deque()
        self._running: list[_Running] = []
        self._engine = engine
        self._concurrency = concurrency
        self._step_tokens = step_tokens
        self._eos_token_ids = frozenset(engine.info.eos_token_ids)
        self._top_logprobs = top_logprobs
        self._num_steps = 0
        self.num_output_tokens = 0

    @property
    def has_capacity(self) -> bool:
        return len(self._running) + len(self.waiting) < self._concurrency

    @property
    def busy(self) -> bool:
        return bool(self._running or self.waiting)

    @property
    def is_prefilling(self) -> bool:
        return bool(self.waiting) or any(not running.output for running in self._running)

    def step(self) -> Iterator[CapturedCompletion]:
        """Run one forward pass, and yield the turns that it finished. Their next turns go to the front of the queue.

        Raises InvalidRequest if a request does not fit in the KV cache.
        """
        self._admit()
        scheduled = list(self._schedule())
        self._num_steps += 1
        result = self._engine.step(StepPlan(self._num_steps, tuple(chunk for _, chunk in scheduled)))
        for (running, chunk), part in zip(scheduled, result.by_slice(), strict=True):
            running.num_computed_tokens = chunk.end
            if part.samples:
                if chunk.end == len(running.request.prompt):  # other prompts may share this prefix
                    self._engine.publish(running.request.session_id, running.tokens, chunk.end)
                running.tokens.extend(part.samples)
                running.logprobs.extend(part.scores.samples)
                self.num_output_tokens += 1
        finished = [running for running in self._running if self._is_finished(running)]
        self._running = [running for running in self._running if not self._is_finished(running)]
        for running in finished:
            self._engine.free(running.request.session_id)
            yield running.complete()
            if follow_up := running.request.dialogue.next_request():
                self.waiting.appendleft(follow_up)

    def stop(self) -> Iterator[CapturedCompletion]:
        """Drop all requests, and yield the turns that have begun, cut short."""
        self.waiting.clear()
        while self._running:
            running = self._running.pop()
            self._engine.free(running.request.session_id)
            if running.output:
                yield running.complete()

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
                yield running, running.next_slice(num_tokens, self._top_logprobs)
                token_budget -= num_tokens

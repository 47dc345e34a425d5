"""A ``RoundEngine`` that drives vLLM's scheduler and workers one step at a time.

vLLM expects every request to run in every step. Here a request is held between its rounds, and resumes with the
round's drafts. vLLM's state is never ahead of the verifier's at the start of a round: a request that has sampled tokens
which were not committed, or that vLLM would resume without a round, is aborted and added again by its next round.

Drafts are not verified in a step that prefills their request.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine.core import EngineCore
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus

from paceline.engine.interface import EngineInfo, Scores
from paceline.engine.kv_cache.block_cache import BlockCache
from paceline.engine.round_engine import (
    NO_SCORES,
    BatchResult,
    EngineFailed,
    Round,
    RoundBatch,
    RoundResult,
    StepFeatures,
)
from paceline.runtime.failure_isolation import panics_as_errors
from paceline.sampling.sampler import NO_TOKEN
from paceline.vllm_adapter.requests import convert_logprobs, make_masks, make_request
from paceline.vllm_adapter.step_inputs import RowMask, StepMasks

HELD = 2**62  # a step number that the scheduler never reaches


@dataclass(slots=True)
class _Entry:
    request: Request
    has_masks: bool
    has_logprobs: bool
    round_index: int = 0  # in the current batch
    is_decode: bool = False
    num_drafts: int = 0  # handed to the scheduler, excluding fillers
    num_preempted_tokens: int = 0  # computed tokens lost by the last preemption


class VllmEngine:
    """Implements ``RoundEngine``.

    Args:
        max_padded_rows: vLLM's full CUDA graphs need K + 1 rows for every request. A batch of decodes is padded to that
            with filler tokens if it then has at most this many rows.
    """

    def __init__(self, core: EngineCore, info: EngineInfo, *, max_padded_rows: int) -> None:
        self.info = info
        self.max_draft_tokens: int = core.vllm_config.num_speculative_tokens
        self.max_padded_rows = max_padded_rows
        self.measured_costs: tuple[tuple[int, float], ...] = ()
        self.core = core
        self.block_cache: BlockCache | None = None  # if vLLM has Paceline's KV connector
        self._scheduler = core.scheduler
        self._entries: dict[int, _Entry] = {}  # by the verifier's request id
        self._names = map(str, count())  # vLLM's request ids, which are never reused
        self._fillers = [info.vocab_size - 1] * self.max_draft_tokens  # a valid token that is rarely sampled
        # vLLM orders a decode without drafts after a prefill of K + 1 tokens. Mamba2 layers then treat it as a prefill,
        # which ignores how many drafts the previous round accepted. One filler keeps it in front.
        model_config = core.vllm_config.model_config
        self._min_drafts = int(model_config.is_hybrid or model_config.is_attention_free)
        self._num_preemptions = 0
        self._num_recomputed_tokens = 0
        self._failure: Exception | None = None

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return self.measured_costs

    def close(self) -> None:
        self.core.shutdown()

    def step(self, batch: RoundBatch) -> BatchResult:
        if self._failure is None:
            started_s = time.perf_counter()
            try:
                results, num_blocked = self._step(batch)
            except Exception as error:  # noqa: BLE001  # the scheduler's and the workers' states no longer match
                self._failure = error
            else:
                num_used = round(self._scheduler.get_kv_cache_usage() * self.info.kv_tokens)
                duration_s = time.perf_counter() - started_s
                return BatchResult(
                    results, duration_s, num_blocked, num_used, self._num_preemptions, self._num_recomputed_tokens
                )
        raise EngineFailed(f"vLLM failed with {self._failure!r}") from self._failure

    def _step(self, batch: RoundBatch) -> tuple[list[RoundResult], int]:
        """Return the results, and the number of rounds that could not run although the token budget allowed it."""
        for request_id in batch.closed:
            self._abort(request_id)
        active, results = self._resume(batch.rounds)
        schedule: SchedulerOutput = self._scheduler.schedule()
        executor = self.core.model_executor
        forward = executor.execute_model(schedule, non_block=True)
        masks, errors = self._make_masks(schedule, active, batch.rounds)  # overlaps with the forward pass
        output: ModelRunnerOutput = forward.result() or executor.sample_tokens(StepMasks(masks))
        sampled = self._collect(schedule, output, active, masks, errors)
        results += self._add_features(sampled, schedule, output, active) if self.info.features and sampled else sampled
        misordered = self._misordered(schedule, active) if self._min_drafts else set()
        if misordered:
            results = [result for result in results if result.round_index not in misordered]
            results += (RoundResult(index, num_rows=1) for index in misordered)  # as if their prefill continued
        for index in (*misordered, *(active[name].round_index for name in errors)):
            self._abort(batch.rounds[index].request_id)
        self._scheduler.update_from_output(schedule, output)
        if schedule.preempted_req_ids:
            self._on_preempted(schedule.preempted_req_ids, active)
        has_budget = schedule.total_num_scheduled_tokens < self._scheduler.max_num_scheduled_tokens
        return results, len(active) - len(sampled) if has_budget else 0

    def _resume(self, rounds: Sequence[Round]) -> tuple[dict[str, _Entry], list[RoundResult]]:
        """Make the rounds' requests schedulable. Returns them by vLLM's id, and the results of invalid rounds."""
        active: dict[str, _Entry] = {}
        failures = []
        all_decodes = True
        vocab_size = self.info.vocab_size
        for index, item in enumerate(rounds):
            entry = self._entries.get(item.request_id)
            if entry is None or entry.request.num_tokens != len(item.tokens):
                try:
                    entry = self._add(item)
                except Exception as error:  # noqa: BLE001  # vLLM rejected an option
                    failures.append(RoundResult(index, error=error))
                    continue
            request = entry.request
            request.next_decode_eligible_step = 0
            entry.round_index = index
            active[request.request_id] = entry
            entry.is_decode = request.status == RequestStatus.RUNNING and not request.is_prefill_chunk
            if not entry.is_decode:
                all_decodes = False
                entry.num_drafts = 0
                continue
            drafts = list(item.drafts[: self.max_draft_tokens])
            while drafts and not 0 <= min(drafts) <= max(drafts) < vocab_size:  # it would crash the embedding
                drafts.pop()
            entry.num_drafts = len(drafts)
            request.spec_token_ids = drafts or self._fillers[: self._min_drafts]
        if all_decodes and len(active) * (self.max_draft_tokens + 1) <= self.max_padded_rows:
            for entry in active.values():
                entry.request.spec_token_ids += self._fillers[len(entry.request.spec_token_ids) :]
        return active, failures

    def _add(self, item: Round) -> _Entry:
        self._abort(item.request_id)
        request = make_request(next(self._names), item, self.info, self.core.request_block_hasher)
        self.core.add_request(request)
        params = request.sampling_params
        entry = self._entries[item.request_id] = _Entry(
            request,
            has_masks=item.logits_processor is not None and item.logits_processor.has_masks,
            has_logprobs=params.logprobs is not None or params.prompt_logprobs is not None,
        )
        return entry

    def _abort(self, request_id: int) -> None:
        entry = self._entries.pop(request_id, None)
        if entry is not None:
            self.core.abort_requests([entry.request.request_id])

    def _make_masks(
        self, schedule: SchedulerOutput, active: dict[str, _Entry], rounds: Sequence[Round]
    ) -> tuple[dict[str, list[RowMask]], dict[str, Exception]]:
        masks = {}
        errors = {}
        for name in schedule.num_scheduled_tokens:
            entry = active[name]
            if entry.has_masks and not entry.request.is_prefill_chunk:
                item = rounds[entry.round_index]
                assert item.logits_processor is not None
                try:
                    with panics_as_errors():
                        masks[name] = make_masks(item.logits_processor, item.drafts[: _num_verified(schedule, entry)])
                except Exception as error:  # noqa: BLE001  # a grammar error fails only this request
                    errors[name] = error
        return masks, errors

    def _collect(
        self,
        schedule: SchedulerOutput,
        output: ModelRunnerOutput,
        active: dict[str, _Entry],
        masks: dict[str, list[RowMask]],
        errors: dict[str, Exception],
    ) -> list[RoundResult]:
        """Read each request's tokens, before the scheduler trims them, and hold the requests that have any."""
        admitted = {data.req_id: data.num_computed_tokens for data in schedule.scheduled_new_reqs}
        for name, num_cached in admitted.items():
            self._num_recomputed_tokens += max(0, active[name].num_preempted_tokens - num_cached)
            active[name].num_preempted_tokens = 0
        scheduled_drafts = schedule.scheduled_spec_decode_tokens
        results = []
        for batch_index, (name, sampled) in enumerate(zip(output.req_ids, output.sampled_token_ids, strict=True)):
            entry = active[name]
            num_extra_rows = len(scheduled_drafts.get(name, ()))
            num_drafts = min(entry.num_drafts, num_extra_rows)
            num_rows = schedule.num_scheduled_tokens[name] - num_extra_rows + num_drafts
            # An accepted filler is the target's own sample. Whatever follows it is dropped.
            tokens = sampled[: num_drafts + 1]
            scores = NO_SCORES
            if tokens:
                entry.request.next_decode_eligible_step = HELD
                if name in masks:
                    tokens = _cut_at_dead_end(tokens, masks[name])
                if entry.has_logprobs:
                    scores = _scores(output, batch_index, entry.request, len(tokens))
            results.append(
                RoundResult(
                    entry.round_index, num_rows, num_drafts, tokens, admitted.get(name), scores, errors.get(name)
                )
            )
        return results

    def _misordered(self, schedule: SchedulerOutput, active: dict[str, _Entry]) -> set[int]:
        """Return the rounds that ran behind a prefill after losing their filler; see ``_min_drafts``."""
        without_drafts = schedule.num_scheduled_tokens.keys() - schedule.scheduled_spec_decode_tokens.keys()
        if all(schedule.num_scheduled_tokens[name] != self.max_draft_tokens + 1 for name in without_drafts):
            return set()
        return {active[name].round_index for name in without_drafts if active[name].is_decode}

    def _add_features(
        self,
        results: list[RoundResult],
        schedule: SchedulerOutput,
        output: ModelRunnerOutput,
        active: dict[str, _Entry],
    ) -> list[RoundResult]:
        """Split the step's context features by request. ``results`` are in the order of the step's rows."""
        features: dict[str, bytes] = self.core.model_executor.collective_rpc("read_features")[0]
        first_row = 0
        with_features = []
        for name, result in zip(output.req_ids, results, strict=True):
            num_rows = schedule.num_scheduled_tokens[name]
            rows = {
                projector: memoryview(features[projector])[first_row * size : (first_row + num_rows) * size]
                for projector, size in self.info.features.items()
            }
            start = active[name].request.num_computed_tokens - num_rows
            with_features.append(result._replace(features=StepFeatures(start, rows)))
            first_row += num_rows
        return with_features

    def _on_preempted(self, names: set[str], active: dict[str, _Entry]) -> None:
        self._num_preemptions += len(names)
        for request_id, entry in list(self._entries.items()):
            request = entry.request
            if request.request_id not in names:
                continue
            if request.request_id in active:
                entry.num_preempted_tokens = max(entry.num_preempted_tokens, request.num_tokens - 1)
            else:  # the hold applies only to running requests
                self._abort(request_id)


def _num_verified(schedule: SchedulerOutput, entry: _Entry) -> int:
    return min(entry.num_drafts, len(schedule.scheduled_spec_decode_tokens.get(entry.request.request_id, ())))


def _cut_at_dead_end(tokens: list[int], masks: Sequence[RowMask]) -> list[int]:
    """A row samples a masked token only if all of its tokens are masked."""
    for index, (token, mask) in enumerate(zip(tokens, masks, strict=False)):
        if not mask.allows(token):
            return [*tokens[:index], NO_TOKEN]
    return tokens


def _scores(output: ModelRunnerOutput, batch_index: int, request: Request, num_tokens: int) -> Scores:
    params = request.sampling_params
    prompt = output.prompt_logprobs_dict.get(request.request_id)
    samples = None if params.logprobs is None else output.logprobs.slice_request(batch_index, num_tokens)
    return Scores(
        () if prompt is None else convert_logprobs(prompt.tolists(), params.prompt_logprobs),
        () if samples is None else convert_logprobs(samples, params.logprobs),
    )

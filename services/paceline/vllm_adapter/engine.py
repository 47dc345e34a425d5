"""A ``RoundEngine`` that drives vLLM's scheduler and workers, one step ahead of the results where credit allows.

    step(batch):  [launch n, unless it is in flight]  ─▶  [launch n + 1]  ─▶  wait for n  ─▶  results of n

The device thus runs step n + 1 while the verifier commits step n. That step is launched without knowing the tokens of
step n, so it is given whole trees of drafts, and the worker chooses their branches on the device.

vLLM expects every request to run in every step. Here a request is held unless a launch resumes it. Drafts are not
verified in a step that prefills their request.
"""

from __future__ import annotations

import math
import threading
import time
from array import array
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import count, takewhile
from typing import NamedTuple

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine.core import EngineCore
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus

from paceline.engine.interface import EngineInfo
from paceline.engine.kv_cache.block_cache import BlockCache
from paceline.engine.round_engine import BatchResult, EngineFailed, Round, RoundBatch, RoundResult, StepFeatures
from paceline.runtime.threads.failure_isolation import panics_as_errors
from paceline.sampling.sampler import NO_TOKEN
from paceline.speculation.draft_buffer import NO_CHAIN, Chain
from paceline.speculation.draft_scheduler import DraftOffer
from paceline.types.draft_tree import FRACTIONS, SEPARATOR, TOKEN_BYTES
from paceline.vllm_adapter.launch_timing import LaunchTiming
from paceline.vllm_adapter.outputs import RequestOutput
from paceline.vllm_adapter.requests import make_masks, make_request, read_scores
from paceline.vllm_adapter.step_inputs import PlacedDraft, RowMask, StepDrafts, StepMasks
from paceline.vllm_adapter.widths import Widths

HELD = 2**62  # a step number that the scheduler never reaches
MAX_WAITS = 3  # per call: a step of requests that are gone, an empty one behind it, and a new one
MAX_TREE_BYTES = 1024 * TOKEN_BYTES  # per request on the device; the last branches of a larger tree are left out
_NO_OFFER = DraftOffer(0)


@dataclass(slots=True, eq=False)
class _Entry:
    request_id: int  # the verifier's
    request: Request
    has_masks: bool
    has_logprobs: bool
    num_taken: int  # tokens that the verifier has, including the prompt
    outputs: deque[RequestOutput] = field(default_factory=deque)
    error: Exception | None = None
    num_head_drafts: int = 0  # that vLLM's own speculator leaves on the device after the last launched step
    num_preempted_tokens: int = 0  # computed tokens lost by the last preemption

    @property
    def is_sampling(self) -> bool:
        """Whether a step in flight yields its next tokens."""
        return bool(self.request.num_output_placeholders)


class _Launch(NamedTuple):
    schedule: SchedulerOutput
    forward: Future[ModelRunnerOutput]
    output: Future[ModelRunnerOutput]
    masks: dict[str, list[RowMask]]
    prefill_starts: dict[str, int]
    trees: dict[str, Chain]  # for the requests that were launched ahead: any chain of the paths that they were given
    started_s: float
    host_s: float


class VllmEngine:
    """Implements ``RoundEngine``. ``rank_died`` is set by vLLM's monitor of its worker processes."""

    def __init__(self, core: EngineCore, info: EngineInfo, widths: Widths, rank_died: threading.Event) -> None:
        self.info = info
        self.max_draft_tokens = widths.max_width
        self.widths = widths
        self.measured_costs: tuple[tuple[int, float], ...] = ()
        self.core = core
        self.block_cache: BlockCache | None = None  # if vLLM has Paceline's KV connector
        self.runs_ahead = bool(core.vllm_config.scheduler_config.async_scheduling)
        self.needs_exact_lengths = False  # on the host, which lacks them while drafts are in flight
        self._scheduler = core.scheduler
        self._rank_died = rank_died
        self._entries: dict[int, _Entry] = {}  # by the verifier's request id
        self._by_name: dict[str, _Entry] = {}
        self._names = map(str, count())  # vLLM's request ids, which are never reused
        self._in_flight: deque[_Launch] = deque()
        self._last_output_s = 0.0
        self._timing = LaunchTiming()
        self._num_blocked = self._num_preemptions = self._num_recomputed_tokens = 0
        self._failure: Exception | None = None

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return self.measured_costs

    def close(self) -> None:
        self.core.shutdown()

    def check(self) -> None:
        if self._failure is not None:
            raise EngineFailed(f"vLLM failed with {self._failure!r}") from self._failure
        if self._rank_died.is_set():
            raise EngineFailed("one of vLLM's worker processes has died")

    def step(self, batch: RoundBatch) -> BatchResult:
        self.check()
        try:
            return self._step(batch)
        except Exception as error:  # the scheduler's and the workers' states no longer match
            self._failure = error
            raise EngineFailed(f"vLLM failed with {error!r}") from error

    def _step(self, batch: RoundBatch) -> BatchResult:
        for request_id in batch.closed:
            self._abort(request_id)
        for _ in range(MAX_WAITS):
            rounds, results = self._add_requests(batch.rounds)
            was_idle = not self._in_flight
            if was_idle:
                self._launch(batch, rounds, [entry for entry in rounds if not entry.outputs])
            was_delayed = False
            if ahead := self._may_run_ahead(rounds):
                was_delayed = self._wait_for_trees(batch.rounds)
                self._launch(batch, rounds, ahead)
            launch = self._in_flight.popleft()
            launched_s = time.perf_counter()
            output = launch.output.result()
            started_s = max(launch.started_s, self._last_output_s)
            self._last_output_s = time.perf_counter()
            self._collect(launch, output)
            results += self._take_outputs(batch.rounds)
            if results or was_idle:
                break
        if not launch.prefill_starts:  # its duration says nothing about the decode steps that follow
            slack_s = self._last_output_s - launched_s if was_delayed else math.inf
            self._timing.observe(self._last_output_s - started_s, launch.host_s, slack_s)
        return BatchResult(
            results,
            self._last_output_s - started_s,
            self._num_blocked,
            round(self._scheduler.get_kv_cache_usage() * self.info.kv_tokens),
            self._num_preemptions,
            self._num_recomputed_tokens,
            num_decode_rows=0 if launch.prefill_starts else launch.schedule.total_num_scheduled_tokens,
            tree_lead_s=self._last_output_s - self._in_flight[0].started_s if self._in_flight else 0.0,
        )

    def _add_requests(self, items: Sequence[Round]) -> tuple[dict[_Entry, Round], list[RoundResult]]:
        """Return the rounds by their requests, and the results of invalid rounds."""
        rounds, failures = {}, []
        for index, item in enumerate(items):
            entry = self._entries.get(item.request_id)
            try:
                rounds[entry if entry and entry.num_taken == len(item.tokens) else self._add(item)] = item
            except Exception as error:  # noqa: BLE001  # vLLM rejected an option
                failures.append(RoundResult(index, error=error))
        for entry in self._by_name.values() - rounds.keys():
            if entry.request.status == RequestStatus.PREEMPTED:  # the hold applies only to running requests
                self._abort(entry.request_id)
        return rounds, failures

    def _add(self, item: Round) -> _Entry:
        self._abort(item.request_id)
        request = make_request(next(self._names), item, self.info, self.core.request_block_hasher)
        self.core.add_request(request)
        params = request.sampling_params
        entry = self._entries[item.request_id] = self._by_name[request.request_id] = _Entry(
            item.request_id,
            request,
            has_masks=item.logits_processor is not None and item.logits_processor.has_masks,
            has_logprobs=params.logprobs is not None or params.prompt_logprobs is not None,
            num_taken=len(item.tokens),
        )
        return entry

    def _abort(self, request_id: int) -> None:
        entry = self._entries.pop(request_id, None)
        if entry is not None:
            del self._by_name[entry.request.request_id]
            self.core.abort_requests([entry.request.request_id])

    def _may_run_ahead(self, rounds: dict[_Entry, Round]) -> list[_Entry]:
        """Return the requests for a step behind the one in flight, if that pays.

        A request whose next step needs its tokens on the host, for masks or drafts, would run in every second step.
        """
        if not (self.runs_ahead and self._in_flight[0].schedule.total_num_scheduled_tokens):
            return []
        if self.needs_exact_lengths and self._in_flight[0].schedule.scheduled_spec_decode_tokens:
            return []
        able = {entry for entry, item in rounds.items() if item.continues and not entry.has_masks}
        if 2 * len(able) <= len(rounds):
            return []
        return [entry for entry in rounds if not entry.outputs and (entry in able or not entry.is_sampling)]

    def _wait_for_trees(self, items: Sequence[Round]) -> bool:
        """Sleep until the running step nearly ends, so that newer draft trees arrive. Return whether it slept."""
        started_s = max(self._in_flight[0].started_s, self._last_output_s)
        wait_s = started_s + self._timing.delay_s - time.perf_counter()
        if wait_s > 0 and any(item.buffer and item.buffer.is_growing(len(item.tokens)) for item in items):
            time.sleep(wait_s)
            return True
        return False

    def _launch(self, batch: RoundBatch, rounds: dict[_Entry, Round], entries: Sequence[_Entry]) -> None:
        started_s = time.perf_counter()
        decodes = {}
        for entry in entries:
            request = entry.request
            request.next_decode_eligible_step = 0
            if request.status == RequestStatus.RUNNING and not request.is_prefill_chunk:
                decodes[entry] = rounds[entry]
        waiting = {entry.request.request_id for entry in entries if not entry.request.num_in_flight_tokens}
        drafts, trees = self._place_drafts(batch, decodes, pads=len(entries) - len(decodes) <= self._num_blocked)
        schedule: SchedulerOutput = self._scheduler.schedule()
        schedule.scheduled_spec_decode_tokens = StepDrafts(schedule.scheduled_spec_decode_tokens, drafts)
        executor, scheduled = self.core.model_executor, schedule.num_scheduled_tokens
        forward = output = executor.execute_model(schedule, non_block=True)
        masks = self._make_masks(schedule, rounds)  # overlaps with the forward pass
        if scheduled:
            output = executor.sample_tokens(StepMasks(masks), non_block=True)
        prefill_starts = {}
        for name, num_rows in scheduled.items():
            entry = self._by_name[name]
            entry.num_head_drafts = schedule.num_spec_tokens_to_schedule
            if entry not in decodes:
                prefill_starts[name] = entry.request.num_computed_tokens - num_rows
        for entry in rounds:
            entry.request.next_decode_eligible_step = HELD
        host_s = time.perf_counter() - started_s
        self._in_flight.append(_Launch(schedule, forward, output, masks, prefill_starts, trees, started_s, host_s))
        has_budget = schedule.total_num_scheduled_tokens < self._scheduler.max_num_scheduled_tokens
        self._num_blocked = len(waiting - scheduled.keys()) if has_budget else 0
        for name in schedule.preempted_req_ids or ():
            self._on_preempted(self._by_name[name], rounds)

    def _place_drafts(
        self, batch: RoundBatch, decodes: dict[_Entry, Round], *, pads: bool
    ) -> tuple[dict[str, PlacedDraft], dict[str, Chain]]:
        """Tell the scheduler each request's width. Return the drafts for the workers, and ``_Launch.trees``."""
        if not decodes:
            return {}, {}
        offers = []
        drafts = {}
        trees = {}
        for entry, item in decodes.items():
            name = entry.request.request_id
            offer = _NO_OFFER
            if entry.is_sampling:
                chain = trees[name] = item.buffer.chain(item.tokens) if item.buffer else NO_CHAIN
                if chain.drafts:
                    max_drafts = min(chain.row.max_draft_tokens, self.max_draft_tokens)
                    offer = self._offer_ahead(entry, item, chain, max_drafts)
                    if offer.num_tokens or not item.max_head_drafts:  # any rest of a path would displace the head
                        drafts[name] = PlacedDraft(chain.row.position, chain.row.tokens[:MAX_TREE_BYTES], max_drafts)
            elif item.drafts:
                tokens = array("I", takewhile(range(self.info.vocab_size).__contains__, item.drafts))
                drafts[name] = PlacedDraft(len(item.tokens), SEPARATOR + tokens, len(tokens))
                offer = DraftOffer(min(len(tokens), self.max_draft_tokens), item.confidence)
            if item.max_head_drafts and entry.num_head_drafts and not entry.has_masks:
                num_head = min(item.max_head_drafts, entry.num_head_drafts)
                draft = drafts.get(name) or PlacedDraft(len(item.tokens))
                drafts[name] = draft._replace(num_head_drafts=num_head)
                offer = DraftOffer(max(num_head, offer.num_tokens))
            offers.append(offer)
        widths = self.widths.of_batch(len(decodes)) if pads else []
        filler = self.info.vocab_size - 1
        for entry, width in zip(decodes, batch.select(offers, widths), strict=True):
            entry.request.spec_token_ids = [filler] * max(width, self.widths.min_width)
        return drafts, trees

    def _offer_ahead(self, entry: _Entry, item: Round, chain: Chain, max_drafts: int) -> DraftOffer:
        """Estimate the drafts that will follow the step in flight. ``chain`` continues the text before that step."""
        row = chain.row
        if row.tokens.find(SEPARATOR, TOKEN_BYTES) > 0:  # the branch is unknown, so the chain stands in for it
            return DraftOffer(min(len(chain.drafts), max_drafts), [FRACTIONS[value] for value in chain.confidences])
        # A single path helps only if that step follows it as far as it can.
        in_flight = self._in_flight[0].schedule.scheduled_spec_decode_tokens.placed.get(entry.request.request_id)
        num_used = 1
        if in_flight is not None:
            num_used += len(in_flight.after(item.tokens, self.info.vocab_size)[1]) or in_flight.num_head_drafts
        num_used = min(num_used, entry.request.num_output_placeholders)
        packed = row.confidences[1 + len(item.tokens) - row.position :]
        rest = packed[num_used : num_used + max_drafts]
        if not rest or (item.buffer and item.buffer.loses_to_head(rest)):
            return _NO_OFFER
        confidence = [FRACTIONS[value] for value in packed]
        first = math.prod(confidence[: num_used + 1])
        return DraftOffer(len(rest), (first, *confidence[num_used + 1 :]))

    def _make_masks(self, schedule: SchedulerOutput, rounds: dict[_Entry, Round]) -> dict[str, list[RowMask]]:
        masks = {}
        for entry, item in rounds.items():
            name = entry.request.request_id
            if entry.has_masks and name in schedule.num_scheduled_tokens and not entry.request.is_prefill_chunk:
                assert item.logits_processor is not None
                width = len(schedule.scheduled_spec_decode_tokens.get(name, ()))
                try:
                    with panics_as_errors():
                        masks[name] = make_masks(item.logits_processor, item.drafts[:width])
                except Exception as error:  # noqa: BLE001  # a grammar error fails only this request
                    entry.error = error
        return masks

    def _on_preempted(self, entry: _Entry, rounds: dict[_Entry, Round]) -> None:
        self._num_preemptions += 1
        entry.num_preempted_tokens = max(entry.num_preempted_tokens, entry.request.num_tokens - 1)
        if entry not in rounds:
            self._abort(entry.request_id)

    def _collect(self, launch: _Launch, output: ModelRunnerOutput) -> None:
        """Append each request's part of a step to its outputs."""
        schedule = launch.schedule
        if output is None:
            launch.forward.result()  # raises the cause
        admitted = {data.req_id: data.num_computed_tokens for data in schedule.scheduled_new_reqs}
        misordered = self._misordered(launch)
        end_row = 0
        for batch_index, name in enumerate(output.req_ids):
            num_rows, entry = schedule.num_scheduled_tokens[name], self._by_name.get(name)
            first_row, end_row = end_row, end_row + num_rows
            if entry is None or _drops_output(entry.request):
                continue
            part = self._read_output(launch, output, batch_index, entry)
            if name in admitted:
                part.num_cached_tokens = admitted[name]
                self._num_recomputed_tokens += max(0, entry.num_preempted_tokens - admitted[name])
                entry.num_preempted_tokens = 0
            if self.info.features:
                rows = {key: data[first_row:end_row].data.cast("B") for key, data in output.features.items()}
                part.features = StepFeatures(launch.prefill_starts.get(name, entry.request.num_tokens - 1), rows)
            if name in misordered:
                part = RequestOutput((), 1, 0)  # as if its prefill continued
            if len(part.tokens) < len(output.sampled_token_ids[batch_index]):
                self.core.abort_requests([name])  # before its pages can enter the prefix cache
            entry.outputs.append(part)
        self._scheduler.update_from_output(schedule, output)

    def _read_output(self, launch: _Launch, output: ModelRunnerOutput, index: int, entry: _Entry) -> RequestOutput:
        name, request, drafts = output.req_ids[index], entry.request, launch.schedule.scheduled_spec_decode_tokens
        width = len(drafts.get(name, ()))
        tokens = tuple(output.sampled_token_ids[index])  # the scheduler trims its list
        if name in launch.masks:
            tokens = _masked_tokens(tokens, launch.masks[name])
        part = RequestOutput(tokens, launch.schedule.num_scheduled_tokens[name] - width, width)
        if tokens and entry.has_logprobs:
            part.scores = read_scores(output, index, request, len(tokens))
        tree = part.chain = launch.trees.get(name)
        if (draft := drafts.placed.get(name)) is not None:
            start, chosen = draft.after(request.all_token_ids, self.info.vocab_size)
            if not chosen:
                part.num_head_drafts = min(width, draft.num_head_drafts)
            if tree is not None:
                part.chain = Chain(chosen, tree.row.confidences[start : start + len(chosen)], tree.row, tree.row_index)
        return part

    def _misordered(self, launch: _Launch) -> set[str]:
        """Return the decodes that ran behind a prefill after losing their filler; see ``loading._min_width``."""
        if not self.widths.min_width:
            return set()
        scheduled = launch.schedule.num_scheduled_tokens
        without_drafts: set[str] = scheduled.keys() - launch.schedule.scheduled_spec_decode_tokens.keys()
        if all(scheduled[name] != self.max_draft_tokens + 1 for name in without_drafts):
            return set()
        return without_drafts - launch.prefill_starts.keys()

    def _take_outputs(self, items: Sequence[Round]) -> list[RoundResult]:
        results = []
        for index, item in enumerate(items):
            entry = self._entries.get(item.request_id)
            if entry is not None and entry.error is not None:
                results.append(RoundResult(index, error=entry.error))
                self._abort(item.request_id)
            elif entry is not None and entry.outputs:
                results.append(entry.outputs[0].take(index, item, self.info.features))
                entry.num_taken += len(results[-1].tokens)
                if not entry.outputs[0].tokens:
                    entry.outputs.popleft()
                if not entry.outputs and entry.request.is_finished():  # a further round adds it again
                    self._abort(item.request_id)
        return results


def _drops_output(request: Request) -> bool:
    return bool(request.is_finished() or (request.num_stale_output_tokens and request.drop_stale_output))


def _masked_tokens(tokens: tuple[int, ...], masks: Sequence[RowMask]) -> tuple[int, ...]:
    """Drop what follows an accepted filler, which had no mask. A row samples a masked token only if all are masked."""
    for index, (token, mask) in enumerate(zip(tokens, masks, strict=False)):
        if not mask.allows(token):
            return *tokens[:index], NO_TOKEN
    return tokens[: len(masks)]

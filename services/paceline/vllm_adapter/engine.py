"""A ``RoundEngine`` that drives vLLM's scheduler and workers, one step ahead of the results where the grants allow.

    step():  [launch n, unless it is in flight]  ─▶  [launch n + 1]  ─▶  wait for n  ─▶  results of n

The device thus runs step n + 1 while the host reads step n. Masks depend on the tokens of step n, so the sampling of a
step with masks is launched by the next call, during its forward pass. Drafts are not verified in a step that prefills
their request.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine.core import EngineCore
from vllm.v1.outputs import ModelRunnerOutput

from paceline.engine.interface import EngineInfo
from paceline.engine.round_engine import (
    BatchResult,
    BatchUpdate,
    EngineFailed,
    SelectDrafts,
)
from paceline.engine.round_requests import CompileGrammar
from paceline.speculation.step_shape import StepPrices, StepProfile, StepShape
from paceline.vllm_adapter.batch import Entry, VllmBatch
from paceline.vllm_adapter.drafts import DraftPlan
from paceline.vllm_adapter.images import VllmImages
from paceline.vllm_adapter.kv_blocks import VllmBlockCache
from paceline.vllm_adapter.launch_timing import LaunchTiming
from paceline.vllm_adapter.outputs import Launch, OutputReader
from paceline.vllm_adapter.requests import make_masks
from paceline.vllm_adapter.step_inputs import StepDrafts, StepMasks
from paceline.vllm_adapter.widths import Widths

MAX_WAITS = 3  # per call: a step of requests that are gone, an empty one behind it, and a new one


class VllmEngine:
    """Implements ``RoundEngine``. ``rank_died`` is set by vLLM's monitor of its worker processes."""

    def __init__(
        self,
        core: EngineCore,
        info: EngineInfo,
        widths: Widths,
        compile_grammar: CompileGrammar,
        rank_died: threading.Event,
        *,
        images: VllmImages | None = None,
    ) -> None:
        self.images = images
        self.info = info
        self.max_draft_tokens = widths.max_width
        self.widths = widths
        self.prices = StepPrices(StepProfile())
        self.core = core
        self.block_cache: VllmBlockCache | None = None  # if there are cache tiers
        self.runs_ahead = bool(core.vllm_config.scheduler_config.async_scheduling)
        self.needs_exact_lengths = False  # on the host, which lacks them while drafts are in flight
        self._scheduler = core.scheduler
        self._rank_died = rank_died
        self._batch = VllmBatch(core, info, compile_grammar, images)
        self._entries = self._batch.entries
        self._outputs = OutputReader(self._batch, info, widths)
        self._fillers = [[info.vocab_size - 1] * max(width, widths.min_width) for width in range(widths.max_width + 1)]
        self._in_flight: deque[Launch] = deque()
        self._last_output_s = 0.0
        self._timing = LaunchTiming()
        self._num_blocked = 0
        self._last_head_depth = 0  # of the last step that was read

    @property
    def is_idle(self) -> bool:
        return not (self._in_flight or self._entries.has_work or self._batch.has_aborts)

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return self.prices.profile.points

    def close(self) -> None:
        self.core.shutdown()
        if self.block_cache is not None:
            self.block_cache.close()

    def restart_requests(self) -> None:
        """Make vLLM free every request. Each continues from the prefix cache when it next runs."""
        self._batch.forget_all()

    def update(self, update: BatchUpdate) -> None:
        self._entries.update(update)

    def step(self, wait: Callable[[float], None] = time.sleep, select: SelectDrafts | None = None) -> BatchResult:
        if self._rank_died.is_set():
            raise EngineFailed("one of vLLM's worker processes has died")
        try:
            return self._step(wait, select)
        except Exception as error:  # the scheduler's and the workers' states no longer match
            raise EngineFailed(f"vLLM failed with {error!r}") from error

    def _step(self, wait: Callable[[float], None], select: SelectDrafts | None) -> BatchResult:
        self._entries.admit_compiled()
        for _ in range(MAX_WAITS):
            was_idle = not self._in_flight
            if was_idle:
                self._launch(list(self._entries.runnable), select)
            future = self._in_flight[0].output or self._launch_sampling(self._in_flight[0])
            ahead = self._may_run_ahead()
            was_delayed = bool(ahead) and self._wait_for_trees(wait)
            if was_delayed:  # updates have arrived meanwhile
                ahead = self._may_run_ahead()
            if ahead:
                self._launch(ahead, select)
            launch = self._in_flight.popleft()
            launched_s = time.perf_counter()
            output = future.result()
            started_s = max(launch.started_s, self._last_output_s)
            self._last_output_s = time.perf_counter()
            if output is None:
                launch.forward.result()  # raises the cause
            result = self._outputs.read(launch, output)
            self._scheduler.update_from_output(launch.schedule, output)
            head_depth, self._last_head_depth = self._last_head_depth, launch.schedule.num_spec_tokens_to_schedule
            if result.request_ids or was_idle:
                break
        if result.request_ids:
            result.duration_s = self._last_output_s - started_s
            result.tree_lead_s = self._last_output_s - self._in_flight[0].started_s if self._in_flight else 0.0
            rows = launch.schedule.num_scheduled_tokens
            result.prefills = [(start, start + rows[name]) for name, start in launch.prefill_starts.items()]
            self._timing.observe_launch(launch.host_s, is_ragged=launch.shape.is_ragged)
            if not launch.prefill_starts:  # a prefill's duration says nothing about the decode steps that follow
                result.num_decode_rows = launch.schedule.total_num_scheduled_tokens
                slack_s = self._last_output_s - launched_s if was_delayed else math.inf
                self._timing.observe_step(result.duration_s, self.prices.seconds(launch.shape, head_depth), slack_s)
                self.prices.observe(launch.shape, head_depth, result.duration_s)
        result.failures = self._entries.take_failures()
        result.num_blocked = self._num_blocked
        result.num_used_kv_tokens = round(self._scheduler.get_kv_cache_usage() * self.info.kv_tokens)
        result.num_preemptions = self._batch.num_preemptions
        result.num_recomputed_tokens = self._outputs.num_recomputed_tokens
        return result

    def _may_run_ahead(self) -> list[Entry]:
        """Return the requests for a step behind the one in flight, if that pays.

        A request whose next step needs its tokens on the host, for drafts, would run in every second step.
        """
        schedule = self._in_flight[0].schedule
        if not (self.runs_ahead and schedule.total_num_scheduled_tokens):
            return []
        if self.needs_exact_lengths and schedule.scheduled_spec_decode_tokens:
            return []
        entries = self._entries.runnable
        able = [entry for entry in entries if entry.grant.max_outputs > entry.num_outputs + 1]
        if len(able) == len(entries):
            return able
        if 2 * len(able) <= len(entries):
            return []
        is_able = set(able).__contains__
        return [entry for entry in entries if is_able(entry) or not entry.is_sampling]

    def _wait_for_trees(self, wait: Callable[[float], None]) -> bool:
        """Wait until the running step nearly ends, so that newer draft trees arrive. Return whether it waited."""
        running = self._in_flight[0]
        started_s = max(running.started_s, self._last_output_s)
        expected_s = self.prices.seconds(running.shape, self._last_head_depth)
        wait_s = started_s + self._timing.delay_s(expected_s, is_ragged=running.shape.is_ragged) - time.perf_counter()
        if wait_s > 0 and any(entry.buffer.is_recent(len(entry.tokens)) for entry in self._entries.runnable):
            wait(wait_s)
            return True
        return False

    def _launch(self, entries: Sequence[Entry], select: SelectDrafts | None) -> None:
        started_s = time.perf_counter()
        by_name = self._batch.by_name
        decodes, others = self._batch.resume(entries)
        drafts = self._plan_drafts(decodes)
        captured = self.widths.of_batch(len(decodes)) if len(others) <= self._num_blocked else []
        head_depth = self._head_depth(entries, drafts)
        shape = self._set_widths(decodes, drafts, captured, head_depth, select)
        schedule: SchedulerOutput = self._scheduler.schedule()
        schedule.num_spec_tokens_to_schedule = head_depth
        self._batch.hold_all()
        scheduled = schedule.num_scheduled_tokens
        prefill_starts = {}
        with_masks = {}
        for name, num_rows in scheduled.items():
            entry = by_name[name]
            entry.num_head_drafts = head_depth
            if name not in decodes:
                prefill_starts[name] = entry.request.num_computed_tokens - num_rows
            if entry.masks is not None and not entry.request.is_prefill_chunk:
                with_masks[name] = entry
        fillers = schedule.scheduled_spec_decode_tokens
        to_report = [name for name in with_masks if name in fillers]
        longest_text = drafts.longest_text(by_name, fillers)
        schedule.scheduled_spec_decode_tokens = StepDrafts(fillers, drafts.placed, to_report, longest_text)
        forward = self.core.model_executor.execute_model(schedule, non_block=True)
        launch = Launch(schedule, forward, drafts, shape, prefill_starts, with_masks, started_s)
        if prefill_starts:
            launch.shape = StepShape(len(scheduled), schedule.total_num_scheduled_tokens, is_ragged=True)
        if not with_masks:
            self._launch_sampling(launch)
        launch.host_s = time.perf_counter() - started_s
        self._in_flight.append(launch)
        self._num_blocked = 0
        if schedule.total_num_scheduled_tokens < self._scheduler.max_num_scheduled_tokens:
            left_out = filter(None, map(by_name.get, (decodes.keys() | others) - scheduled.keys()))
            self._num_blocked = sum(not entry.request.num_in_flight_tokens for entry in left_out)
        for name in schedule.preempted_req_ids or ():
            self._batch.on_preempted(name)

    def _launch_sampling(self, launch: Launch) -> Future[ModelRunnerOutput]:
        """With masks, the host must have read the tokens of all earlier steps."""
        executor, widths = self.core.model_executor, launch.schedule.scheduled_spec_decode_tokens
        rows = executor.collective_rpc("reported_drafts")[0] if widths.to_report else []
        drafts = {name: row[: len(widths[name])] for name, row in zip(widths.to_report, rows, strict=True)}
        for name, entry in launch.with_masks.items():
            if entry.masks is not None and entry.max_len and name in self._batch.by_name:
                try:
                    launch.masks[name] = make_masks(entry.masks, drafts.get(name, ()))
                except BaseException as error:  # noqa: BLE001  # a grammar error fails only this request
                    self._entries.fail(entry, error)
        launch.output = launch.forward
        if launch.schedule.num_scheduled_tokens:
            launch.output = executor.sample_tokens(StepMasks(launch.masks), non_block=True)
        return launch.output

    def _plan_drafts(self, decodes: dict[str, Entry]) -> DraftPlan:
        """A request whose grammar fails is removed from ``decodes``."""
        previous = self._in_flight[0].drafts.placed if self._in_flight else {}
        head_survival = self._outputs.head_rates.survival(max(self.widths.head_depths, default=0))
        lookup_survival = self._outputs.lookup_rates.survival(self.max_draft_tokens if head_survival else 0)
        plan = DraftPlan(
            self.info.vocab_size, self.max_draft_tokens, previous, head_survival, lookup_survival, len(decodes)
        )
        for name, entry in list(decodes.items()):
            try:
                plan.add(name, entry)
            except BaseException as error:  # noqa: BLE001  # it fails only this request
                self._entries.fail(decodes.pop(name), error)
        return plan

    def _head_depth(self, entries: Sequence[Entry], drafts: DraftPlan) -> int:
        """Return how many tokens the head drafts after this step, for the next.

        Lookups that continue them are left out. Their rates at one depth make a shorter head look better than it is.
        """
        depths = self.widths.head_depths
        users = [entry for entry in entries if entry.grant.max_head_drafts] if depths else []
        if not users:
            return 0
        required = max([entry.grant.max_head_drafts for entry in users if entry.source.has_fixed_k], default=0)
        captured = self.widths.of_batch(len(entries))
        depths = [depth for depth in depths if depth in captured] or depths
        usage = (len(users) - drafts.num_copying) / len(entries)
        allowed = [depth for depth in depths if depth >= required] or depths[-1:]
        return self.prices.head_depth(allowed, drafts.head_survival, len(entries), usage)

    def _set_widths(
        self,
        decodes: dict[str, Entry],
        drafts: DraftPlan,
        captured: Sequence[int],
        head_depth: int,
        select: SelectDrafts | None,
    ) -> StepShape:
        """Tell the scheduler each request's number of drafts."""
        if not decodes:
            return StepShape(1, 1, is_ragged=False)
        graph_requests = self.widths.graph_requests(len(decodes))
        if select is None:
            widths = self.prices.widths(drafts.offers, captured, graph_requests, head_depth)
        else:
            widths = list(select(drafts.offers, captured))
        for entry, width in zip(decodes.values(), widths, strict=True):
            entry.request.spec_token_ids = self._fillers[width]
        if widths[0] in captured and min(widths) == max(widths):
            return StepShape(len(widths), graph_requests * (widths[0] + 1), is_ragged=False)
        return StepShape(len(widths), len(widths) + sum(widths), is_ragged=bool(captured))

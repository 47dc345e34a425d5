"""Reads a step's output from vLLM, and adds it to the requests' texts."""

from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request

from paceline.engine.interface import EngineInfo
from paceline.engine.round_engine import (
    NO_SCORES,
    BatchResult,
    OutputDetails,
    StepFeatures,
)
from paceline.engine.sampling.sampler import NO_TOKEN, NOT_FINITE
from paceline.speculation.head import DraftRates
from paceline.speculation.step_shape import StepShape
from paceline.vllm_adapter.batch import RUNNING, Entry, VllmBatch
from paceline.vllm_adapter.drafts import DraftPlan
from paceline.vllm_adapter.requests import read_scores
from paceline.vllm_adapter.step_inputs import RowMask
from paceline.vllm_adapter.widths import Widths


@dataclass(slots=True)
class Launch:
    """A step in flight. Its mappings are by vLLM's request id."""

    schedule: SchedulerOutput
    forward: Future[ModelRunnerOutput]
    drafts: DraftPlan
    shape: StepShape
    prefill_starts: dict[str, int]
    with_masks: dict[str, Entry]
    started_s: float
    host_s: float = 0.0
    # These are set when its sampling is launched.
    output: Future[ModelRunnerOutput] | None = None
    masks: dict[str, list[RowMask]] = field(default_factory=dict)


class OutputReader:
    def __init__(self, batch: VllmBatch, info: EngineInfo, widths: Widths) -> None:
        self.num_recomputed_tokens = 0  # because of preemption
        self.head_rates = DraftRates()
        self.lookup_rates = DraftRates()  # after a head's drafts that were all accepted
        self._batch = batch
        self._info = info
        self._widths = widths

    def read(self, launch: Launch, output: ModelRunnerOutput) -> BatchResult:
        """Call this before the scheduler sees the output."""
        result = BatchResult()
        schedule = launch.schedule
        admitted = {data.req_id: data.num_computed_tokens for data in schedule.scheduled_new_reqs}
        misordered = self._misordered(launch)
        non_finite = _non_finite(output)
        end_row = 0
        for index, name in enumerate(output.req_ids):
            first_row = end_row
            end_row += schedule.num_scheduled_tokens[name]
            entry = self._batch.by_name.get(name)
            if entry is None:
                continue
            request = entry.request
            if (request.status is not RUNNING or request.num_stale_output_tokens) and _drops_output(request):
                continue
            tokens = sampled = tuple(output.sampled_token_ids[index])
            if name in non_finite:
                entry.has_bad_pages = True
                if sampled:  # the logits after a chunk of a prefill are not used
                    self._drop_step(entry, had_drafts=name in schedule.scheduled_spec_decode_tokens)
                    continue
            if name in launch.masks:
                tokens = _masked_tokens(tokens, launch.masks[name])
                entry.takes_drafts &= tokens == sampled
            if name in misordered:
                tokens = ()  # as if its prefill continued
            elif name in launch.prefill_starts or entry.has_logprobs or self._info.features:
                has_scores = tokens and entry.has_logprobs
                result.details[entry.request_id] = OutputDetails(
                    end_row - first_row - len(schedule.scheduled_spec_decode_tokens.get(name, ())),
                    self._count_cached(entry, admitted.get(name)),
                    read_scores(output, index, request, len(tokens)) if has_scores else NO_SCORES,
                    self._features(output, launch.prefill_starts.get(name, len(entry.tokens) - 1), first_row, end_row),
                )
            if tokens != sampled:
                self._batch.forget(entry)  # before its pages can enter the prefix cache
            self._add(result, launch, name, entry, tokens)
        self.head_rates.end_step()
        self.lookup_rates.end_step()
        return result

    def _drop_step(self, entry: Entry, *, had_drafts: bool) -> None:
        """A draft or a filler may be the cause, even for the rows before it. A prefill without them then decides."""
        if had_drafts:
            entry.takes_drafts = False
            self._batch.forget(entry)
        else:
            self._batch.entries.fail(entry, FloatingPointError(NOT_FINITE))

    def _add(self, result: BatchResult, launch: Launch, name: str, entry: Entry, tokens: tuple[int, ...]) -> None:
        width = len(launch.schedule.scheduled_spec_decode_tokens.get(name, ()))
        num_head_drafts = 0
        if width and (draft := launch.drafts.placed.get(name)) is not None:
            chosen, num_head_drafts = launch.drafts.verified(name, entry, draft)
            num_head_drafts = min(width, num_head_drafts)
            if chosen is not None:
                result.chosen_drafts[entry.request_id] = chosen
            elif num_head_drafts and entry.buffer.head is not None:
                num_lookups = min(width - num_head_drafts, draft.num_lookup_drafts)
                num_accepted = min(len(tokens) - 1, num_head_drafts + num_lookups)
                entry.buffer.head.observe(num_accepted)
                self.head_rates.observe(num_head_drafts, min(num_accepted, num_head_drafts))
                if num_lookups and num_accepted >= num_head_drafts:
                    self.lookup_rates.observe(num_lookups, num_accepted - num_head_drafts)
                if num_accepted > num_head_drafts:
                    result.lookup_drafts[entry.request_id] = num_lookups
        result.request_ids.append(entry.request_id)
        result.tokens.append(tokens)
        result.widths.append(width)
        result.head_drafts.append(num_head_drafts)
        if tokens:
            self._batch.entries.commit(entry, tokens)

    def _count_cached(self, entry: Entry, num_cached_tokens: int | None) -> int | None:
        if num_cached_tokens is not None:
            self.num_recomputed_tokens += max(0, entry.num_preempted_tokens - num_cached_tokens)
            entry.num_preempted_tokens = 0
        return num_cached_tokens

    def _features(self, output: ModelRunnerOutput, start: int, first_row: int, end_row: int) -> StepFeatures | None:
        if not self._info.features:
            return None
        return StepFeatures(
            start, {key: rows[first_row:end_row].data.cast("B") for key, rows in output.features.items()}
        )

    def _misordered(self, launch: Launch) -> set[str]:
        """Return the decodes that ran behind a prefill after losing their filler; see ``loading._min_width``."""
        if not self._widths.min_width:
            return set()
        scheduled = launch.schedule.num_scheduled_tokens
        without_drafts: set[str] = scheduled.keys() - launch.schedule.scheduled_spec_decode_tokens.keys()
        if all(scheduled[name] != self._widths.max_width + 1 for name in without_drafts):
            return set()
        return without_drafts - launch.prefill_starts.keys()


def _non_finite(output: ModelRunnerOutput) -> set[str]:
    """Return the requests with logits that are not finite, among those that are sampled or score a prompt."""
    names = set(output.num_nans_in_logits or ())
    for name, prompt in output.prompt_logprobs_dict.items():
        if prompt is not None and prompt.logprobs.isnan().any():  # already on the host
            names.add(name)
    return names


def _drops_output(request: Request) -> bool:
    return bool(request.is_finished() or (request.num_stale_output_tokens and request.drop_stale_output))


def _masked_tokens(tokens: tuple[int, ...], masks: Sequence[RowMask]) -> tuple[int, ...]:
    """Cut the tokens at a masked one, which a row samples only if all are masked.

    Behind drafts, that may be a limit of the grammar's lookahead. So only a first row's dead end counts.
    """
    for index, (token, mask) in enumerate(zip(tokens, masks, strict=False)):
        if not mask.allows(token):
            return tokens[:index] or (NO_TOKEN,)
    return tokens[: len(masks)]

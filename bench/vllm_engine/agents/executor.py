"""The parts of vLLM that ``device`` replaces: its executor, and the draft length of `vllm serve`'s scheduler."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from paceline.vllm_adapter.step_inputs import NO_DRAFT, StepDrafts
from paceline.vllm_adapter.widths import MAX_GRAPH_ROWS, captured_batch_sizes
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import DraftTokenIds

from bench.vllm_engine.agents import device
from bench.vllm_engine.agents.device import Answer, Controls, Drafts
from bench.vllm_engine.timed_device import PANEL_KEY, HashedText
from bench.vllm_engine.timed_executor import PendingOutput, TimedExecutor, compute_for

WRONG_TOKEN = 279  # " the", which a grammar allows within a string
TOKEN_PADDING = 8  # of vLLM's own graphs


class RecordedText(HashedText):
    """A request's text as the device knows it. Its answer's last token repeats for ever."""

    def __init__(self, tokens: Sequence[int], prompt_len: int, answer: Answer, drafts: Drafts) -> None:
        self.tokens = list(tokens)
        self._prompt_len = prompt_len
        self._searched = ""  # the tokens, as of the last lookup
        self._answer: list[int] = answer.tokens.tolist()
        self._runs: list[int] = answer.runs[drafts].tolist()

    def verify(self, drafts: Sequence[int] = ()) -> list[int]:
        right = self._next(len(drafts) + 1)
        count = next((index for index, draft in enumerate(drafts) if draft != right[index]), len(drafts)) + 1
        self.tokens += right[:count]
        return right[:count]

    def verify_head(self, num_drafts: int, num_lookups: int = 0) -> list[int]:
        is_reached = num_lookups and self.head_drafts(num_drafts) == self._next(num_drafts)
        return self.verify(self.head_drafts(num_drafts, num_lookups if is_reached else 0))

    def head_drafts(self, count: int, num_lookups: int = 0) -> list[int]:
        position = len(self.tokens) - self._prompt_len
        run = self._runs[position] if position < len(self._runs) else 0
        drafts = self._next(count)
        if run < count:
            drafts[run:] = [WRONG_TOKEN + (drafts[run] == WRONG_TOKEN)] * (count - run)
        if num_lookups:
            self._searched += device.as_characters(self.tokens[len(self._searched) :])
            drafts += device.look_up(self._searched, drafts, num_lookups)
        return drafts

    def _next(self, count: int) -> list[int]:
        position = len(self.tokens) - self._prompt_len
        tokens = self._answer[position : position + count]
        return tokens + self._answer[-1:] * (count - len(tokens))


class ReplayExecutor(TimedExecutor):
    def _init_executor(self) -> None:
        super()._init_executor()
        self._controls = Controls(self._panel.path)
        self._answers = device.load_answers(self._panel.path)
        self._drafts: dict[str, list[int]] = {}  # of the last step's requests with grammars
        self._drafts_ready_s = 0.0
        self._head_done_s = 0.0

    def collective_rpc(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        if method == "reported_drafts":
            return [list(self._wait_for_drafts().values())]
        return super().collective_rpc(method, *args, **kwargs)

    def take_draft_token_ids(self) -> DraftTokenIds:
        drafts = self._wait_for_drafts()
        return DraftTokenIds(list(drafts), list(drafts.values()))

    def sample_tokens(self, grammar_output: object, non_block: bool = False) -> Any:
        """Masks that come after the forward pass has ended delay the step."""
        self._sampled.ready_at_s = self._queue.submit(time.monotonic(), 0.0)
        self._head_done_s = self._queue.submit(self._sampled.ready_at_s, self._head_s)
        return super().sample_tokens(grammar_output, non_block)

    def _wait_for_drafts(self) -> dict[str, list[int]]:
        time.sleep(max(0.0, self._drafts_ready_s - time.monotonic()))
        return self._drafts

    def _new_text(self, request: Any) -> HashedText:
        index = request.sampling_params.max_tokens - device.FIRST_ANSWER
        if not 0 <= index < len(self._answers):  # one of Paceline's start-up probes
            return super()._new_text(request)
        prompt_len = len(request.prompt_token_ids)
        return RecordedText(request.prefill_token_ids, prompt_len, self._answers[index], self._controls.drafts)

    def _run(self, step: SchedulerOutput) -> None:
        computed = dict(
            zip(step.scheduled_cached_reqs.req_ids, step.scheduled_cached_reqs.num_computed_tokens, strict=True)
        )
        computed |= {request.req_id: request.num_computed_tokens for request in step.scheduled_new_reqs}
        rows = list(step.num_scheduled_tokens.values())
        contexts = [computed[name] for name in step.num_scheduled_tokens]
        full_rows = self._rows_of_full_graph(step, rows)
        padded_rows = full_rows or _round_up(sum(rows), TOKEN_PADDING)
        forward_s = device.forward_s(rows, contexts, padded_rows) + (0.0 if full_rows else device.PIECEWISE_DEVICE_S)
        self._head_s = device.head_s(step.num_spec_tokens_to_schedule, len(rows), padded_rows, sum(contexts))
        if self._controls.drafts is Drafts.SUFFIX:
            self._head_s = 0.0
        if self._controls.is_instant:
            forward_s = self._head_s = 0.0
        runner_s = self._prepare(step)
        self._drafts = self._drafts_for_masks(step)
        self._drafts_ready_s = self._head_done_s
        self._sampled = PendingOutput(self._sample(step))
        self._queue.submit(time.monotonic(), forward_s)
        if not full_rows:
            compute_for(device.PIECEWISE_HOST_S)
        self._panel.record_step(forward_s + self._head_s, runner_s, time.process_time())

    def _rows_of_full_graph(self, step: SchedulerOutput, rows: Sequence[int]) -> int:
        """Return 0 if the step has none."""
        if min(rows) != max(rows) or not self._num_prefill_tokens.keys().isdisjoint(step.num_scheduled_tokens):
            return 0
        schedule = self.speculative_config.num_speculative_tokens_per_batch_size
        if schedule is None:
            return _round_up(sum(rows), TOKEN_PADDING) if sum(rows) <= MAX_GRAPH_ROWS else 0
        if not any(width == rows[0] - 1 and len(rows) <= largest for _, largest, width in schedule):
            return 0
        return rows[0] * next(size for size in captured_batch_sizes(schedule) if size >= len(rows))

    def _drafts_for_masks(self, step: SchedulerOutput) -> dict[str, list[int]]:
        widths = step.scheduled_spec_decode_tokens
        if not isinstance(widths, StepDrafts):
            names = widths if step.has_structured_output_requests else ()
            return {name: self._recorded(name).head_drafts(len(widths[name])) for name in names}
        drafts = {}
        for name in widths.to_report:
            text, draft = self._recorded(name), widths.placed.get(name, NO_DRAFT)
            chosen = draft.after(text.tokens, self.model_config.get_vocab_size())[1] if draft.paths else ()
            num_lookups = max(0, min(len(widths[name]) - draft.num_head_drafts, draft.num_lookup_drafts))
            drafts[name] = [*(chosen or text.head_drafts(draft.num_head_drafts, num_lookups)), *widths[name]]
        return drafts

    def _recorded(self, name: str) -> RecordedText:
        text = self._texts[name]
        assert isinstance(text, RecordedText), name
        return text


class ControlledScheduler(AsyncScheduler):  # type: ignore[misc]
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._controls = Controls(Path(self.vllm_config.additional_config[PANEL_KEY]))

    def schedule(self, *args: Any, **kwargs: Any) -> SchedulerOutput:
        self.dynamic_sd_lookup = [self._controls.num_drafts] * (self.scheduler_config.max_num_seqs + 1)
        return super().schedule(*args, **kwargs)


def _round_up(value: int, multiple: int) -> int:
    return -(-value // multiple) * multiple

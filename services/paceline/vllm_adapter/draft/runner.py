"""Forward passes on vLLM's model runner, over KV pages that the caller manages.

vLLM's scheduler cannot rewind or fork a request, which a draft model does in every round. So it is left out: every pass
tells the runner each request's position, tokens and pages. Passes overlap as under vLLM's async scheduling.
"""

from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor
from vllm.v1.core.kv_cache_utils import KVCacheBlockCopy
from vllm.v1.core.sched.output import NewRequestData, SchedulerOutput
from vllm.v1.engine.core import EngineCore

from paceline.engine.transfer import index_tensor

MAX_PASSES_IN_FLIGHT = 2  # the runner has this many copies of the host buffers that its kernels read


class TokenSpan(NamedTuple):
    """Consecutive tokens of a session, which are one request to vLLM."""

    key: tuple[str, int]  # unique in a pass; a key that recurs with the same pages does not upload them again
    pages: list[int]
    start: int
    tokens: Sequence[int]
    num_logits: int  # of its last rows

    @property
    def is_decode(self) -> bool:
        return len(self.tokens) == 1 and self.start > 0

    def as_decodes(self) -> list[TokenSpan]:
        """Split it into one-row requests on the same pages, a shape for which vLLM has full CUDA graphs.

        Each row still sees those before it, because a layer stores all keys and values before it attends.
        """
        first_logit = len(self.tokens) - self.num_logits
        return [
            TokenSpan((self.key[0], row), self.pages, self.start + row, (token,), int(row >= first_logit))
            for row, token in enumerate(self.tokens)
        ]


@dataclass(slots=True)
class _Slot:
    request_id: str
    decode_pages: list[int] | None = None  # what the runner holds, if the slot is set up for decodes


class SpanRunner:
    def __init__(self, core: EngineCore) -> None:
        self._executor = core.model_executor
        self._runner = core.model_executor.driver_worker.model_runner
        self._vocab_size: int = core.vllm_config.model_config.get_vocab_size()
        self.device: torch.device = self._runner.device
        self.max_spans: int = core.vllm_config.scheduler_config.max_num_seqs  # in one pass
        # Least recently used first.
        self._slots = OrderedDict((("", index), _Slot(str(index))) for index in range(self.max_spans))
        self._page_sources: dict[int, int] = {}
        self._in_flight: deque[torch.Event] = deque()

    def copy_page(self, source: int, destination: int) -> None:
        """The copy is made before the next pass."""
        self._page_sources[destination] = source

    @torch.inference_mode()
    def run(self, spans: Sequence[TokenSpan], tokens: Tensor | None = None) -> Tensor:
        """Enqueue the spans, and return their logits [R, V] without waiting for them.

        Args:
            tokens: int64 [spans] on the device. They replace those of the spans, which must be decodes.
        """
        parts = [slice(first, first + self.max_spans) for first in range(0, len(spans), self.max_spans)]
        logits = [self._run_pass(spans[part], None if tokens is None else tokens[part]) for part in parts]
        return logits[0] if len(logits) == 1 else torch.cat(logits)

    def wait(self, max_in_flight: int = 0) -> None:
        while len(self._in_flight) > max_in_flight:
            self._in_flight.popleft().synchronize()

    def _run_pass(self, spans: Sequence[TokenSpan], tokens: Tensor | None) -> Tensor:
        self.wait(MAX_PASSES_IN_FLIGHT - 1)
        try:
            requests = self._assign_slots(spans)
            self._write_decodes({name: span for name, span in requests.items() if span.is_decode}, tokens)
            self._executor.execute_model(self._schedule(requests))
        except Exception:
            for slot in self._slots.values():  # their uploads may not have happened
                slot.decode_pages = None
            raise
        finally:
            self._in_flight.append(torch.Event())
            self._in_flight[-1].record()
        self._page_sources.clear()
        return self._take_logits(requests)

    def _assign_slots(self, spans: Sequence[TokenSpan]) -> dict[str, TokenSpan]:
        """Return the spans by request id, after adding those again that the runner's slots do not match."""
        requests = {}
        added = SchedulerOutput.make_empty()
        for span in spans:
            slot = self._slots.pop(span.key, None) or self._slots.popitem(last=False)[1]
            self._slots[span.key] = slot
            requests[slot.request_id] = span
            if not span.is_decode or slot.decode_pages != span.pages:
                slot.decode_pages = list(span.pages) if span.is_decode else None
                added.scheduled_new_reqs.append(_new_request(slot.request_id, span))
        self._runner.add_requests(added)
        return requests

    def _write_decodes(self, decodes: dict[str, TokenSpan], tokens: Tensor | None) -> None:
        """The runner reads a decode's position and token from where its own sampler would have left them."""
        if not decodes:
            return
        states = self._runner.req_states
        rows = [(states.req_id_to_index[name], span.start, span.tokens[0]) for name, span in decodes.items()]
        indices, positions, given = index_tensor(rows, self.device).unbind(1)
        states.num_computed_tokens.gpu.index_copy_(0, indices, positions.int())
        states.last_sampled_tokens.index_copy_(0, indices, (given if tokens is None else tokens)[:, None])

    def _schedule(self, requests: dict[str, TokenSpan]) -> SchedulerOutput:
        schedule = SchedulerOutput.make_empty()
        schedule.num_scheduled_tokens = {name: len(span.tokens) for name, span in requests.items()}
        schedule.total_num_scheduled_tokens = sum(schedule.num_scheduled_tokens.values())
        schedule.kv_cache_block_copies = [KVCacheBlockCopy(source, page) for page, source in self._page_sources.items()]
        cached = schedule.scheduled_cached_reqs
        cached.req_ids = list(requests)
        cached.num_computed_tokens = [span.start for span in requests.values()]
        cached.new_block_ids = [None] * len(requests)
        return schedule

    def _take_logits(self, requests: dict[str, TokenSpan]) -> Tensor:
        state, self._runner.execute_model_state = self._runner.execute_model_state, None
        batch = state.input_batch  # which the runner has reordered and padded
        ends = dict(zip(batch.req_ids, batch.query_start_loc_np[1:].tolist(), strict=False))
        rows = [row for name, span in requests.items() for row in range(ends[name] - span.num_logits, ends[name])]
        if not rows:
            return torch.empty(0, self._vocab_size, device=self.device)
        hidden = state.hidden_states.index_select(0, index_tensor(rows, self.device))
        logits: Tensor = self._runner.model_state.compute_sample_logits(hidden)
        return logits


def _new_request(request_id: str, span: TokenSpan) -> NewRequestData:
    """Computed tokens are never read, so zeros stand for them. After a prompt of one token, any position decodes."""
    prompt = [0] if span.is_decode else [0] * span.start + list(span.tokens)
    return NewRequestData(
        req_id=request_id,
        prompt_token_ids=prompt,
        prefill_token_ids=prompt,
        block_ids=(span.pages,),
        num_computed_tokens=span.start,
        mm_features=[],
        sampling_params=None,
        pooling_params=None,
        lora_request=None,
    )

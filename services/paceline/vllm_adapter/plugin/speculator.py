"""The speculator in vLLM's workers. The first tensor-parallel rank asks the pool and broadcasts the drafts.

``propose`` runs after sampling and outside CUDA graphs, separately in each data-parallel replica. It reads the
committed tokens from the model runner, so it also works with async scheduling, where the scheduler does not have them
yet. That read waits for the forward pass, so the next step's input preparation no longer overlaps with it.
"""

import logging
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from vllm.config import VllmConfig
from vllm.distributed import get_tp_group
from vllm.tokenizers import cached_tokenizer_from_config
from vllm.utils.gpu_sync_debug import gpu_sync_allowed
from vllm.utils.torch_utils import async_tensor_h2d
from vllm.v1.core.sched.output import NewRequestData
from vllm.v1.worker.gpu.input_batch import InputBatch
from vllm.v1.worker.gpu.spec_decode.speculator import BaseSpeculator
from vllm.v1.worker.gpu.states import RequestState

from paceline.common.types.vocabulary import VocabularyDigest
from paceline.common.types.workers import VerifierInfo
from paceline.vllm_adapter.plugin.client import DraftClient, NewTokens
from paceline.vllm_adapter.plugin.options import parse_options
from paceline.vllm_adapter.resources import vllm_resources

log = logging.getLogger(__name__)

FILLER_TOKEN = 0  # vLLM verifies it like any draft; -1 would reach the embedding
CATCH_UP_TOKENS = 128  # read per step, in addition to a step's own tokens, so that a request recovers from an outage
WARM_UP_PREFIX = "_"  # of the ids of vLLM's synthetic requests


class PoolSpeculator(BaseSpeculator):
    def __init__(self, vllm_config: VllmConfig, device: torch.device, req_states: RequestState) -> None:
        self._device = device
        self._states = req_states
        self._max_draft_tokens: int = vllm_config.num_speculative_tokens
        self._window = torch.arange(self._max_draft_tokens + 1 + CATCH_UP_TOKENS, device=device)
        self._client: DraftClient | None = None
        if get_tp_group().is_first_rank:
            _log_through_vllm()
            options = parse_options(vllm_config.speculative_config.speculator_options)
            self._client = DraftClient(options, _describe(vllm_config))

    def init_cudagraph_manager(self, cudagraph_mode: object) -> None:
        pass

    def capture(self) -> None:
        pass

    def add_request(self, req_index: int, new_req_data: NewRequestData) -> None:
        request, params = new_req_data, new_req_data.sampling_params
        if self._client is None or params is None or request.req_id.startswith(WARM_UP_PREFIX):
            return
        if request.prompt_embeds is None:  # otherwise the token ids are placeholders
            self._client.add(request.req_id, request.prefill_token_ids, request.prompt_len, params.max_tokens)

    def on_requests_finished(self, finished_req_ids: set[str]) -> None:
        if self._client is not None:
            for request_id in finished_req_ids:
                self._client.remove(request_id)

    def propose(
        self,
        input_batch: InputBatch,
        *args: Any,
        dummy_run: bool = False,
        num_speculative_tokens: int | None = None,
        **kwargs: Any,
    ) -> Tensor:
        """Return a new tensor each time, because vLLM overwrites the columns beyond ``num_speculative_tokens``."""
        count = self._max_draft_tokens if num_speculative_tokens is None else num_speculative_tokens
        rows = np.full((input_batch.num_reqs, self._max_draft_tokens), FILLER_TOKEN, dtype=np.int64)
        if self._client is not None and not dummy_run:
            # vLLM has no hook for preemption.
            self.on_requests_finished(self._client.request_ids - self._states.req_id_to_index.keys())
            drafts = self._client.propose(_sampled_requests(input_batch), count, self._read) if count else {}
            for row, request_id in zip(rows, input_batch.req_ids, strict=True):
                tokens = drafts.get(request_id, ())
                row[: len(tokens)] = tokens
        # Dummy runs broadcast too, so that memory profiling sees the buffers that NCCL allocates on first use.
        broadcast: Tensor = get_tp_group().broadcast(async_tensor_h2d(rows, self._device))
        return broadcast

    def shutdown(self) -> None:
        if self._client is not None:
            self._client.close()
        super().shutdown()

    def _read(self, starts: Mapping[str, int]) -> dict[str, NewTokens]:
        """Fetch the requests' lengths and a window of their tokens, in one device-to-host copy."""
        slots = [self._states.req_id_to_index[request_id] for request_id in starts]
        slot, start = async_tensor_h2d([slots, list(starts.values())], self._device, torch.int64)[:, :, None]
        history = self._states.all_token_ids.gpu
        positions = (start + self._window).clamp_(max=history.shape[1] - 1)
        packed = torch.cat((self._states.total_len.gpu[slot], history[slot, positions]), dim=1)
        with gpu_sync_allowed():
            host = packed.cpu().numpy()
        new = {}
        for (request_id, known), row in zip(starts.items(), host, strict=True):
            count = int(row[0]) - known
            new[request_id] = NewTokens(row[1 : 1 + count].tolist(), complete=count < len(row))
        return new


def _sampled_requests(batch: InputBatch) -> list[str]:
    """The requests for which this step sampled, which excludes those in the middle of a chunked prefill."""
    sampled = batch.num_computed_prefill_tokens_np + batch.num_scheduled_tokens >= batch.prefill_len_np
    return [request_id for request_id, has_token in zip(batch.req_ids, sampled, strict=True) if has_token]


def _describe(config: VllmConfig) -> VerifierInfo:
    """Describe the target as far as choosing a drafter requires. It offers no hidden states."""
    model = config.model_config
    tokenizer = cached_tokenizer_from_config(model)
    if tokenizer is None:
        log.warning("vLLM runs without a tokenizer, so no draft model can be matched to it; only lookups are used")
    tokens = {} if tokenizer is None else tokenizer.get_vocab()
    vocabulary = VocabularyDigest.of({token_id: token for token, token_id in sorted(tokens.items())})
    return VerifierInfo(
        incarnation="",
        model_id=model.model,
        fingerprint="",
        numerics_class="",
        vocab_size=model.get_vocab_size(),
        context_length=model.max_model_len,
        tokenizer_fingerprint=f"vllm-{vocabulary.prefix_hashes[:8].hex()}",  # vLLM need not have a tokenizer.json
        vocabulary=vocabulary,
        resources=vllm_resources(config),
    )


def _log_through_vllm() -> None:
    """vLLM configures only its own logger, so Paceline's messages would lose their format or be dropped."""
    ours, theirs = logging.getLogger("paceline"), logging.getLogger("vllm")
    if not ours.hasHandlers():
        ours.setLevel(theirs.level)
        for handler in theirs.handlers:
            ours.addHandler(handler)

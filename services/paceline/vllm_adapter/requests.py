"""Translates a request into vLLM's, and vLLM's outputs into Paceline's."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from vllm.multimodal.inputs import MultiModalFeatureSpec
from vllm.sampling_params import SamplingParams
from vllm.v1.outputs import LogprobsLists, ModelRunnerOutput
from vllm.v1.request import Request

from paceline.common.types.messages import TokenLogprobs
from paceline.common.types.packed_tokens import pack_tokens
from paceline.engine.interface import EngineInfo, Scores
from paceline.engine.round_requests import RoundRequest
from paceline.engine.sampling.logits_processors import LogitsProcessor
from paceline.vllm_adapter.step_inputs import OPTIONS_KEY, RowMask, SamplerOptions


@dataclass(slots=True, kw_only=True)
class OutputWithFeatures(ModelRunnerOutput):
    features: dict[str, NDArray[np.uint8]]  # [rows, bytes], by projector fingerprint


def cache_salt(cache_scope: str) -> str:
    """Prefixes are shared only within a tenant and cache salt."""
    return f"tenant:{cache_scope}"


def as_prompt(tokens: Sequence[int]) -> NDArray[np.int32]:
    """vLLM copies such an array as one block."""
    return np.frombuffer(pack_tokens(tokens), np.int32)


def make_request(
    name: str,
    item: RoundRequest,
    info: EngineInfo,
    block_hasher: Callable[..., Any] | None,
    images: Sequence[MultiModalFeatureSpec] = (),
) -> Request:
    """Build a request that continues the tokens so far. To vLLM, committed output looks like a preempted request's.

    vLLM applies logit bias and penalties, in the same order as the native engine. Stop conditions are the verifier's.
    """
    source = item.source
    params = source.sampling
    prompt_len = source.prompt_len
    has_masks = item.masks is not None
    options = SamplerOptions(params.temperature, params.top_k, params.top_p, params.min_p, params.seed, source.choice)
    prompt_logprobs = params.prompt_logprobs if len(item.tokens) == prompt_len else None
    sampling_params = SamplingParams(
        temperature=0.0,
        max_tokens=min(params.max_tokens, info.context_length - prompt_len),
        ignore_eos=True,
        detokenize=False,
        repetition_penalty=params.repetition_penalty,
        presence_penalty=params.presence_penalty,
        frequency_penalty=params.frequency_penalty,
        logit_bias={token: bias for token, bias in params.logit_bias if token < info.vocab_size} or None,
        logprobs=params.logprobs and min(params.logprobs, info.vocab_size),
        prompt_logprobs=prompt_logprobs and min(prompt_logprobs, info.vocab_size),
        extra_args={OPTIONS_KEY: options} if has_masks or not params.greedy else None,
    )
    request = Request(
        request_id=name,
        prompt_token_ids=as_prompt(item.tokens)[:prompt_len],
        sampling_params=sampling_params,
        pooling_params=None,
        mm_features=list(images),
        cache_salt=cache_salt(source.cache_scope),
        block_hasher=block_hasher,
    )
    if len(item.tokens) > prompt_len:
        request.append_output_token_ids(item.tokens[prompt_len:])
        request.prefill_stats = None  # for these, vLLM asserts that a prefix cache hit ends within the prompt
    return request


def make_masks(processor: LogitsProcessor, drafts: Sequence[int]) -> list[RowMask]:
    """Return the mask of the position after each prefix of ``drafts``, up to the first draft that is masked."""
    masks = []
    for num_drafts in range(len(drafts) + 1):
        forbidden, allowed = processor.mask(drafts[:num_drafts])
        bits = None if allowed is None else np.packbits(allowed.numpy(), bitorder="little")
        masks.append(RowMask(tuple(forbidden), bits))
        if num_drafts < len(drafts) and not masks[-1].allows(drafts[num_drafts]):
            break
    return masks


def convert_logprobs(rows: LogprobsLists, num_top: int) -> tuple[TokenLogprobs, ...]:
    """vLLM's first column is the token itself. The others are the top tokens, as many as any request wanted."""
    columns = zip(
        rows.logprob_token_ids.tolist(), rows.logprobs.tolist(), rows.sampled_token_ranks.tolist(), strict=True
    )
    return tuple(
        TokenLogprobs(values[0], rank, tuple(ids[1 : num_top + 1]), tuple(values[1 : num_top + 1]))
        for ids, values, rank in columns
    )


def read_scores(output: ModelRunnerOutput, batch_index: int, request: Request, num_tokens: int) -> Scores:
    params = request.sampling_params
    prompt = output.prompt_logprobs_dict.get(request.request_id)
    samples = None if params.logprobs is None else output.logprobs.slice_request(batch_index, num_tokens)
    return Scores(
        () if prompt is None else convert_logprobs(prompt.tolists(), params.prompt_logprobs),
        () if samples is None else convert_logprobs(samples, params.logprobs),
    )

"""Starts vLLM for a draft model."""

import gc
from contextlib import ExitStack

import torch
from vllm.engine.arg_utils import EngineArgs
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor import Executor

from paceline.common.config.draft import DraftEngineConfig
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.drafters.model import DEVICE_STEP_TOKENS
from paceline.engine.devices import require_device
from paceline.engine.kv_cache.capacity import KvBudget
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.kv_cache.plan import KvCosts, KvDemand, plan_cache
from paceline.engine.kv_cache.shapes import CacheShape
from paceline.engine.loader.footprint import file_bytes
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel
from paceline.vllm_adapter import arguments
from paceline.vllm_adapter.draft.coexistence import unload
from paceline.vllm_adapter.draft.engine import VllmDraftEngine
from paceline.vllm_adapter.loading import describe

_SPARE_TOKENS = 256  # for the padding and scratch pages, at the largest usual page size
_NOMINAL_UTILIZATION = 0.01  # vLLM requires this share to be free, even if it is given the size of the KV cache


def load(config: DraftEngineConfig, model: LocalModel, *, is_first: bool = True) -> VllmDraftEngine:
    """Raises InvalidRequest for wrong settings, and Unsupported if vLLM cannot draft with the model."""
    args = _arguments(config, model)
    if not is_first:  # these sizes were chosen for the process's first engine
        args.gpu_memory_utilization = args.kv_cache_memory_bytes = None
    if config.threads:
        torch.set_num_threads(config.threads)
    try:
        _size_kv_cache(args, config, model)
        return _start(args, model, config.model_id or model.model_id, is_first=is_first)
    except InvalidRequest:
        raise
    except Exception as error:  # vLLM's compilers and kernels raise all kinds
        gc.unfreeze()  # vLLM freezes the heap as it starts, and with it any weights
        raise Unsupported("engine.model", got=model.model_id, hint=f"vLLM cannot draft with it: {error}") from error


def _arguments(config: DraftEngineConfig, model: LocalModel) -> EngineArgs:
    args = arguments.parse(config.vllm.args, model.folder)
    if (ranks := args.tensor_parallel_size * args.prefill_context_parallel_size) != 1:
        hint = "run more draft workers instead"
        raise InvalidRequest(arguments.FIELD, expected="one GPU for a draft model", got=ranks, hint=hint)
    if args.speculative_config:
        raise InvalidRequest(arguments.FIELD, expected="no --speculative-config", got=args.speculative_config)
    if not current_platform.is_cpu():
        if config.device == "cpu":
            raise InvalidRequest("engine.device", expected="cuda or cuda:N for vLLM", got=config.device)
        require_device(config.device, "engine.device")
        if index := torch.device(config.device).index:
            args.device_ids = [index]
    args.skip_tokenizer_init = args.language_model_only = True
    args.distributed_executor_backend = "uni"  # the model runner must be in this process
    args.async_scheduling = True  # passes overlap
    args.disable_hybrid_kv_cache_manager = True  # sliding-window layers share the one page table
    args.max_num_seqs = args.max_num_seqs or DEVICE_STEP_TOKENS
    args.max_num_batched_tokens = max(args.max_num_batched_tokens or 0, args.max_num_seqs, DEVICE_STEP_TOKENS)
    args.max_model_len = args.max_model_len or config.context_length
    if args.dtype == "auto" and config.dtype != "bfloat16":  # bfloat16 is only the default, which older GPUs lack
        args.dtype = config.dtype
    return args


def _size_kv_cache(args: EngineArgs, config: DraftEngineConfig, model: LocalModel) -> None:
    """Size it as the native engine does. vLLM's own default fills the GPU, which a verifier may share."""

    if args.gpu_memory_utilization is not None:
        return
    args.gpu_memory_utilization = _NOMINAL_UTILIZATION
    if args.kv_cache_memory_bytes is not None:
        return
    shape = args.create_model_config()
    layer_width = shape.get_head_size() * (1 if shape.use_mla else 2 * shape.get_total_num_kv_heads())
    token_bytes = max(1, shape.get_total_num_hidden_layers() * layer_width * shape.dtype.itemsize)
    costs = KvCosts(CacheShape.without_layers(token_bytes))
    on_host = current_platform.is_cpu()
    free = available_bytes() if on_host else torch.cuda.mem_get_info(torch.device(config.device))[0]
    demand = KvDemand(shape.max_model_len, tokens=config.kv_tokens)
    budget = KvBudget(config.kv_memory_fraction, config.kv_max_bytes)
    tokens = plan_cache(costs, demand, budget, free - file_bytes(model), on_host=on_host).tokens
    args.kv_cache_memory_bytes = (tokens + _SPARE_TOKENS) * token_bytes
    args.max_model_len = min(shape.max_model_len, tokens)


def _start(args: EngineArgs, model: LocalModel, model_id: str, *, is_first: bool) -> VllmDraftEngine:
    vllm_config = args.create_engine_config(UsageContext.OPENAI_API_SERVER)
    if vllm_config.model_config.is_hybrid or vllm_config.model_config.is_attention_free:
        raise NotImplementedError("its recurrent state cannot be rolled back")
    core = EngineCore(vllm_config, Executor.get_class(vllm_config), collect_stats=False)
    with ExitStack() as on_failure:
        on_failure.callback(EngineCore.shutdown if is_first else unload, core)
        if len(core.scheduler.kv_cache_config.kv_cache_groups) != 1:
            raise NotImplementedError("its layers need different page tables")
        engine = VllmDraftEngine(core, describe(vllm_config, model, model_id, fingerprint(model.folder)))
        engine.check()
        on_failure.pop_all()
    return engine

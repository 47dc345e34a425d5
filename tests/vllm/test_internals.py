"""The internals of vLLM that the adapter relies on. `make vllm` runs this first, to name what a release has changed.

A renamed field that we assign, or a renamed hook that we override, would otherwise raise no error.
"""

import inspect
import pkgutil
import re
from importlib import import_module

import pytest
from paceline import vllm_adapter
from vllm.sampling_params import SamplingParams

pytestmark = pytest.mark.quick

# The members that we read, assign, call or override, by class.
INTERNALS = {
    "config:CacheConfig": "get_resolved_kv_cache_layout resolved_gpu_memory_utilization",
    "config:CompilationConfig": "static_forward_context",
    "config:SchedulerConfig": "async_scheduling max_num_active_seqs",
    "config:SpeculativeConfig": """
        draft_model_config num_speculative_tokens_per_batch_size speculator_config speculator_options
        use_multi_module_mtp""",
    "engine.arg_utils:EngineArgs": """
        create_engine_config create_model_config device_ids disable_hybrid_kv_cache_manager enable_prefix_caching
        gpu_memory_utilization kv_cache_memory_bytes kv_transfer_config language_model_only logits_processors
        additional_config max_num_active_seqs max_num_batched_tokens max_num_seqs
        skip_tokenizer_init spec_method spec_model spec_tokens speculative_config worker_cls""",
    # Scheduling.
    "v1.engine.core:EngineCore": "abort_requests add_request model_executor request_block_hasher scheduler shutdown",
    "v1.core.sched.async_scheduler:AsyncScheduler": """
        block_size get_kv_cache_usage kv_cache_config kv_cache_manager max_num_scheduled_tokens
        running schedule update_from_output""",
    "v1.request:Request": """
        all_token_ids append_output_token_ids block_hashes cache_salt drop_stale_output is_finished is_prefill_chunk
        mm_features next_decode_eligible_step num_computed_tokens num_in_flight_tokens num_output_placeholders
        num_output_tokens num_stale_output_tokens num_tokens prefill_stats prompt_token_ids spec_token_ids status""",
    "v1.core.sched.output:SchedulerOutput": """
        make_empty num_scheduled_tokens num_spec_tokens_to_schedule preempted_req_ids
        kv_cache_block_copies scheduled_cached_reqs scheduled_new_reqs scheduled_spec_decode_tokens
        total_num_scheduled_tokens""",
    "v1.core.sched.output:CachedRequestData": "new_block_ids num_computed_tokens req_ids",
    "v1.core.sched.output:NewRequestData": "block_ids num_computed_tokens prefill_token_ids req_id sampling_params",
    "v1.executor:UniProcExecutor": "collective_rpc driver_worker execute_model get_class sample_tokens",
    "v1.outputs:ModelRunnerOutput": "logprobs num_nans_in_logits prompt_logprobs_dict req_ids sampled_token_ids",
    "v1.outputs:AsyncModelRunnerOutput": "get_kv_connector_output get_output",
    "v1.outputs:LogprobsLists": "logprob_token_ids logprobs sampled_token_ranks slice_request",
    # Workers.
    "v1.worker.gpu_worker:Worker": "execute_model load_model model_runner sample_tokens",
    "v1.worker.gpu.model_runner:GPUModelRunner": """
        _init_kv_zero_meta add_requests attn_groups cudagraph_manager execute_model_state extensible_kv_cache
        kv_block_zeroer kv_cache_config kv_caches_by_layer model model_state num_speculative_steps req_states sampler
        speculator""",
    "v1.worker.gpu.async_utils:AsyncOutput": "num_nans",
    "v1.worker.utils:KVBlockZeroer": "zero_block_ids",
    "v1.worker.gpu.model_runner:ExecuteModelState": "hidden_states input_batch",
    "v1.worker.gpu.model_states.interface:ModelState": "compute_sample_logits",
    "v1.worker.utils:AttentionGroup": "metadata_builders",
    "model_executor.layers.attention.mla_attention:MLACommonMetadataBuilder": "query_len_support",
    "model_executor.layers.attention.mla_attention:QueryLenSupport": "VARLEN",
    "v1.worker.gpu.states:RequestState": """
        all_token_ids draft_tokens last_sampled_tokens num_computed_tokens req_id_to_index total_len vocab_size""",
    "v1.worker.gpu.input_batch:InputBatch": """
        cu_num_logits_np idx_mapping_np num_computed_prefill_tokens_np num_reqs num_scheduled_tokens num_tokens
        prefill_len_np query_start_loc_np req_ids""",
    "v1.worker.gpu.cudagraph_utils:CudaGraphManager": "_decode_descs vllm_config",
    "v1.worker.gpu.cudagraph_utils:BatchExecutionDescriptor": "cg_mode num_reqs",
    # Sampling and speculation.
    "sampling_params:SamplingParams": "extra_args for_sampler_warmup",
    "distributed:GroupCoordinator": "cpu_group",
    "v1.worker.gpu.sample.sampler:Sampler": "compute_nans logits_processors",
    "v1.worker.gpu.sample.logits_processor.interface:LogitsProcessor": "add_request apply",
    "v1.worker.gpu.sample.logits_processor.interface:LogitsContext": "idx_mapping_np pos",
    "v1.worker.gpu.sample.logits_processor.interface:LogitsProcRequestState": "max_num_reqs prompt_len vocab_size",
    "v1.worker.gpu.spec_decode.speculator:BaseSpeculator": """
        add_request capture init_cudagraph_manager on_requests_finished propose shutdown""",
    "v1.worker.gpu.spec_decode.autoregressive.speculator:AutoRegressiveSpeculator": "decode_cudagraph_manager",
    "v1.worker.gpu.spec_decode.speculator_config:SpeculatorConfig": """
        apply_options configure parallel_drafting speculator_class supported_options uses_aux_hidden_states""",
    # Cache tiers.
    "distributed.device_communicators.cuda_wrapper:CudaRTLibrary": "cudaGetLastError cudaHostRegister",
    "v1.core.kv_cache_manager:KVCacheManager": "block_pool coordinator evict_blocks get_blocks",
    "v1.core.kv_cache_coordinator:KVCacheCoordinator": "find_longest_cache_hit single_type_managers",
    "v1.core.single_type_kv_cache_manager:SlidingWindowManager": """
        block_size enable_caching kv_cache_group_id req_to_blocks""",
    "v1.core.block_pool:BlockPool": """
        _insert_block_hash cache_full_blocks free_blocks get_cached_block get_new_blocks get_num_free_blocks
        hash_block_size num_hash_lookahead_tokens touch""",
    "v1.core.kv_cache_utils:KVCacheBlock": "block_hash block_id is_null ref_cnt",
    "v1.kv_cache_interface:KVCacheGroup": """
        block_size kv_cache_specs layer_names manager_cls manager_config prefix_cacheable""",
}


@pytest.fixture(scope="module")
def adapter():
    """Importing the adapter's modules checks the names that they import from vLLM."""
    import_module("paceline.vllm_adapter.worker")  # vLLM's CPU worker must patch torch before its layers are imported
    found = pkgutil.walk_packages(vllm_adapter.__path__, f"{vllm_adapter.__name__}.")
    return [import_module(module.name) for module in found]


def members(cls):
    """Instance attributes are read from the source, since most of these classes need a running engine."""
    names = set(dir(cls))
    for base in cls.__mro__:
        if base.__module__.startswith("vllm."):
            names.update(inspect.get_annotations(base), re.findall(r"self\.(\w+)(?:: | = |,)", inspect.getsource(base)))
    return names


@pytest.mark.parametrize("name", INTERNALS)
def test_vllm_has_the_members_that_the_adapter_uses(adapter, name):
    assert set(INTERNALS[name].split()) - members(pkgutil.resolve_name(f"vllm.{name}")) == set()


def test_vllm_still_warms_up_with_a_temperature():
    """The logits processor recognises warm-up requests by it."""
    assert SamplingParams.for_sampler_warmup().temperature > 0


def test_the_adapters_classes_implement_every_abstract_method(adapter):
    classes = (cls for module in adapter for _, cls in inspect.getmembers(module, inspect.isabstract))
    ours = (cls for cls in classes if cls.__module__.startswith(vllm_adapter.__name__))
    assert {cls: cls.__abstractmethods__ for cls in ours} == {}

"""Starts vLLM for a verifier, probes it and describes it."""

import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from vllm import envs
from vllm.config import VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor import Executor

from paceline.common.config.verifier import VerifierConfig
from paceline.common.config.verifier import VllmConfig as VllmSettings
from paceline.common.runtime.programs.process import NOTE
from paceline.common.runtime.threads.shares import FairExecutor
from paceline.common.types.capabilities import REJECTION_MODE, RELAXED_ACCEPTANCE, VLLM, Capabilities
from paceline.common.types.errors import InvalidRequest
from paceline.engine import numerics, round_probe, round_timing
from paceline.engine.grammar import make_grammars
from paceline.engine.hardware import processor
from paceline.engine.interface import EngineInfo, require_layers
from paceline.engine.kv_cache.capacity import round_down_context
from paceline.engine.layers.projection import Projector
from paceline.engine.loader.defaults.suppressed_tokens import suppressed_tokens
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.engine.loader.tokenizer import end_token_ids, served_files
from paceline.engine.round_engine import NewRequest
from paceline.engine.round_requests import CompileGrammar
from paceline.engine.sampling.logits_processors import GrammarState
from paceline.engine.vision.limits import describe_support
from paceline.speculation.step_shape import StepPrices
from paceline.vllm_adapter import arguments, head
from paceline.vllm_adapter.block_hashes import remember_block_hashes
from paceline.vllm_adapter.engine import VllmEngine
from paceline.vllm_adapter.head_length import restore_batch_size
from paceline.vllm_adapter.images import enable_images
from paceline.vllm_adapter.kv_blocks import VllmBlockCache
from paceline.vllm_adapter.missing_settings import as_mapping, with_missing_settings
from paceline.vllm_adapter.registration import register
from paceline.vllm_adapter.release import installed_release
from paceline.vllm_adapter.resources import vllm_resources
from paceline.vllm_adapter.step_inputs import SUPPRESSED_KEY
from paceline.vllm_adapter.tier_size import choose_budget
from paceline.vllm_adapter.widths import Widths, captured_batch_sizes

MIN_HEAD_CONTEXT = 4096  # an optional head must leave this much
CAPABILITIES = Capabilities(
    VLLM, frozenset({REJECTION_MODE, RELAXED_ACCEPTANCE}), identical_text=False, drafts_in_prefill=False
)


def load(
    config: VerifierConfig, model: LocalModel, progress: Progress, projectors: Sequence[Projector] = ()
) -> VllmEngine:
    """Raises InvalidRequest if vLLM rejects the model or the arguments, and EngineFailed if the probe fails."""
    engine = start(config, model, projectors, progress)
    try:
        if engine.info.head is not None:
            progress(
                f"the head {engine.info.head.model_id} drafts up to {engine.widths.head_depths[-1]} tokens per round"
            )
        probe(engine, progress)
    except BaseException:
        engine.close()
        raise
    return engine


def probe(engine: VllmEngine, progress: Progress) -> None:
    """Check the engine, and record its costs and what it may claim. Raises EngineFailed."""
    progress("probing vLLM with known drafts")
    batch_invariant = _probe_every_shape(engine)
    if _is_recurrent(engine.core.vllm_config):
        round_probe.check_state_after_drafts(engine)
    if engine.needs_exact_lengths or not round_probe.runs_ahead_correctly(engine):
        engine.needs_exact_lengths = True
        progress("with this attention backend, no step is launched while drafts are being verified")
    head_depth = max(engine.widths.head_depths, default=0)
    engine.prices = StepPrices(round_timing.measure_profile(engine, head_depth))
    # Outside its batch-invariant mode, vLLM may agree on the probe's shapes and still differ on others.
    identical_text = batch_invariant and bool(envs.VLLM_BATCH_INVARIANT)
    engine.info = replace(engine.info, capabilities=replace(CAPABILITIES, identical_text=identical_text))
    rows = f"one row {'equals' if batch_invariant else 'differs from'} several"
    claim = "identical with and without drafts" if identical_text else "lossless up to rounding"
    progress(f"correct drafts are accepted; {rows}; the text is {claim}")


def start(
    config: VerifierConfig,
    model: LocalModel,
    projectors: Sequence[Projector] = (),
    progress: Progress | None = None,
    compile_grammar: CompileGrammar | None = None,
) -> VllmEngine:
    """Start vLLM without probing it. By default, grammars are compiled in other threads."""
    register()
    args = arguments.build(config, model.folder, projectors)
    args.hf_overrides = with_missing_settings(model.folder, args.hf_overrides)
    if suppressed := suppressed_tokens(model):
        args.additional_config = {**args.additional_config, SUPPRESSED_KEY: (suppressed.always, suppressed.at_start)}
    has_default_context = args.max_model_len is None
    if has_default_context:
        args.max_model_len = -1  # the longest that fits; vLLM would otherwise refuse to start with less than all
    model_id = config.engine.model_id or model.model_id
    head_info = None
    head_facts: tuple[object, ...] = ()
    if args.speculative_config["method"] in head.METHODS:
        target = replace(model, model_id=model_id)
        args.speculative_config, head_info = head.locate(args.speculative_config, target, progress)
        head_facts = head.cache_facts(args.speculative_config, head_info)
    weights = fingerprint(model.folder)
    rank_died = threading.Event()
    try:
        images, text_only_reason = enable_images(args, model.folder, config.images.max_tokens)
        vllm_config = _engine_config(args, config.engine.vllm)
        model_config = vllm_config.model_config
        full_context = model_config.max_model_len
        for projector in projectors:
            _require_fits(projector, model_config.get_total_num_hidden_layers(), model_config.get_hidden_size())
        if current_platform.is_cpu():  # which turns it off as unnecessary; tests must run what a GPU does
            vllm_config.scheduler_config.async_scheduling = args.async_scheduling is not False
        core = _start_core(vllm_config, rank_died)
    except (ValueError, NotImplementedError) as error:
        problem = f"vLLM refused {model.model_id} or its arguments"
        raise InvalidRequest("engine", problem=problem, hint=str(error)) from error
    captured = core.model_executor.collective_rpc("graph_widths")[0]
    schedule = vllm_config.speculative_config.num_speculative_tokens_per_batch_size
    head_depth = args.speculative_config["num_speculative_tokens"] if head_info else 0
    widths = Widths(
        vllm_config.num_speculative_tokens,
        _min_width(vllm_config),
        captured,
        config.engine.vllm.max_padded_rows,
        batch_sizes=captured_batch_sizes(schedule) if captured else (),
        head_depths=sorted(width for _, _, width in schedule if 0 < width <= head_depth),
    )
    info = _with_images(describe(vllm_config, model, model_id, weights), text_only_reason, args, config)
    try:
        info = _with_context(
            replace(info, head=head_info), config, full_context, progress, round_down=has_default_context
        )
    except InvalidRequest:
        core.shutdown()
        raise
    features = {projector.fingerprint: projector.width * model_config.dtype.itemsize for projector in projectors}
    compile_grammar = compile_grammar or _grammar_compiler(model, info, config.max_sessions)
    engine = VllmEngine(core, replace(info, features=features), widths, compile_grammar, rank_died, images=images)
    if model_config.use_mla:
        engine.needs_exact_lengths = not all(core.model_executor.collective_rpc("mla_decodes_any_width"))
    if config.share_prefixes and config.cache.memory_bytes != 0:
        gpu_share = None if current_platform.is_cpu() else vllm_config.cache_config.resolved_gpu_memory_utilization
        num_ranks, report = vllm_config.parallel_config.world_size, progress or (lambda line: None)
        engine.block_cache = VllmBlockCache(
            core,
            head_facts,
            engine.restart_requests,
            engine.images,
            numerics_class=numerics.prefix_class(engine.info),
            choose_budget=partial(choose_budget, config, engine.info, report, num_ranks=num_ranks, gpu_share=gpu_share),
            progress=report,
        )
    return engine


def _start_core(vllm_config: VllmConfig, rank_died: threading.Event) -> EngineCore:
    executor = Executor.get_class(vllm_config)
    core = EngineCore(vllm_config, executor, collect_stats=False, executor_fail_callback=rank_died.set)
    remember_block_hashes(core)
    return core


def _engine_config(args: EngineArgs, settings: VllmSettings) -> VllmConfig:
    """Make room for long lookups, unless the head has a module for each token or vLLM rejects that length for it."""

    def create(max_width: int) -> VllmConfig:
        return arguments.with_widths(args, max_width).create_engine_config(UsageContext.OPENAI_API_SERVER)

    model_config = args.create_model_config()
    max_width = settings.lookup_tokens(has_states=model_config.is_hybrid or model_config.is_attention_free)
    with suppress(ValueError):  # an error that has another cause is raised again
        wide = create(min(max_width, model_config.max_model_len // 4))
        if not wide.speculative_config.use_multi_module_mtp():
            if wide.speculative_config.speculator_config.parallel_drafting:
                restore_batch_size(wide, args.max_num_active_seqs or args.max_num_seqs)
            return wide
    return create(0)


def _grammar_compiler(model: LocalModel, info: EngineInfo, max_sessions: int) -> CompileGrammar:
    """Masks are needed within a step, so the engine has matchers of its own. The verifier has checked each grammar."""
    grammars = make_grammars(served_files(model), eos=info.eos_token_ids, vocab_size=info.vocab_size).prepare()
    threads = FairExecutor("grammar", max_jobs=2 * max_sessions)  # a closed request's job may still be running

    def compile_grammar(request: NewRequest) -> Future[GrammarState]:
        assert request.sampling.grammar is not None, request.request_id
        committed = request.tokens[request.prompt_len :]
        return threads.submit(request.tenant, partial(grammars.state, request.sampling.grammar, committed))

    return compile_grammar


def _with_images(info: EngineInfo, text_only_reason: str, args: EngineArgs, config: VerifierConfig) -> EngineInfo:
    if text_only_reason:
        return replace(info, text_only_reason=text_only_reason)
    facts = info.numerics_class, args.mm_processor_kwargs
    return replace(info, images=describe_support(Path(args.model), config.images.max_tokens, *facts))


def _with_context(
    info: EngineInfo, config: VerifierConfig, full: int, progress: Progress | None, *, round_down: bool
) -> EngineInfo:
    fitting = info.context_length
    if info.head and config.engine.vllm.head == "optional" and fitting < min(full, MIN_HEAD_CONTEXT):
        raise InvalidRequest("engine", problem=f"the head leaves room for only {fitting} tokens of context")
    length = round_down_context(fitting, full) if round_down else fitting
    length = min(length, config.engine.vllm.context_limit or length)
    if length < full and progress is not None:
        progress(f"{NOTE}memory limits the context to {length} of {full} tokens")
    return replace(info, context_length=length)


def _min_width(vllm_config: VllmConfig) -> int:
    """vLLM orders a decode without drafts after a prefill of K + 1 tokens. One filler keeps it in front.

    Mamba2 layers would otherwise treat it as a prefill, which ignores how many drafts the previous round accepted.
    """
    return int(_is_recurrent(vllm_config))


def _is_recurrent(vllm_config: VllmConfig) -> bool:
    return bool(vllm_config.model_config.is_hybrid or vllm_config.model_config.is_attention_free)


def _probe_every_shape(engine: VllmEngine) -> bool:
    """A padded plain step has the shape of a verification, so that probe alone would compare a graph with itself."""
    widths, batch_invariant = engine.widths, round_probe.probe(engine)
    if min(widths.of_batch(1), default=0) > widths.min_width:
        engine.widths = replace(widths, max_padded_rows=0)
        batch_invariant &= round_probe.probe(engine)
        engine.widths = widths
    return batch_invariant


def _require_fits(projector: Projector, num_layers: int, hidden_size: int) -> None:
    require_layers(projector.layers, num_layers, "projectors")
    projector.require_inputs(hidden_size)


def describe(vllm_config: VllmConfig, model: LocalModel, model_id: str, weights: str) -> EngineInfo:
    model_config = vllm_config.model_config
    vocab_size = model_config.get_vocab_size()
    facts = numerics.facts(
        fingerprint=weights,
        dtype=model_config.dtype,
        device=None,  # asking torch would create a CUDA context here, beside the workers' own
        suppressed=suppressed_tokens(model).within(vocab_size),
        engine={
            "engine": f"vllm {installed_release()}",
            "torch": str(torch.__version__),
            "device_name": processor().name if current_platform.is_cpu() else current_platform.get_device_name(),
            "tensor_parallel": str(vllm_config.parallel_config.tensor_parallel_size),
            "expert_parallel": str(vllm_config.parallel_config.enable_expert_parallel),
            "quantization": str(model_config.quantization),
            "kv_cache_dtype": vllm_config.cache_config.cache_dtype,
            "attention_backend": str(vllm_config.attention_config.backend),
            "hf_overrides": str(as_mapping(model_config.hf_overrides)),
            "load_format": str(vllm_config.load_config.load_format),
            "eager": str(model_config.enforce_eager),
            "batch_invariant": str(bool(envs.VLLM_BATCH_INVARIANT)),
        },
    )
    return EngineInfo(
        model_id=model_id,
        fingerprint=weights,
        vocab_size=vocab_size,
        context_length=model_config.max_model_len,
        eos_token_ids=tuple(token for token in end_token_ids(model) if token < vocab_size),
        numerics=facts,
        numerics_class=numerics.numerics_class(facts),
        kv_tokens=vllm_config.cache_config.kv_cache_size_tokens,
        layers=model_config.get_total_num_hidden_layers(),
        hidden_size=model_config.get_hidden_size(),
        feature_dtype=facts["dtype"],
        capabilities=CAPABILITIES,
        resources=vllm_resources(vllm_config),
    )

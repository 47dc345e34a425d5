"""Turns the specification of a vLLM cluster into a placement and settings that fit its GPUs."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from paceline.common.config.draft import DraftEngineConfig
from paceline.common.config.verifier import LOOKUP_TOKENS, VerifierConfig
from paceline.common.types.errors import InvalidRequest
from paceline.engine.kv_cache.capacity import MAX_TOKENS, format_bytes, round_down_context
from paceline.engine.loader.footprint import bytes_per_value
from paceline.local import vllm_launch
from paceline.local.checkpoint import Checkpoint
from paceline.local.gpu.inventory import Gpu
from paceline.local.gpu.memory import DRAFT_PROCESS_BYTES, Demand, Division, DoesNotFit, DraftLoad, divide
from paceline.local.gpu.model_size import ModelSize, model_size, vllm_step_tokens
from paceline.local.gpu.placement import Placement, by_free_memory, place
from paceline.local.memory import hidden_drafter_bytes
from paceline.local.spec import ClusterSpec, Configurations

Checkpoints = Mapping[str, Checkpoint]  # by the name in the configuration; fake models have none

_HYBRID_DRAFT_TOKENS = 3
_LOOKUP_KEY = "engine.vllm.max_lookup_tokens"
_LOOKUP_LENGTHS = (LOOKUP_TOKENS, 15, 7)
_HYBRID_LOOKUP_LENGTHS = (15, 7)  # with more, every step would lose the fused kernel of Gated DeltaNet layers
_KEPT_CONTEXT = 0.95  # the share that long lookups must leave
_HYBRID_REQUESTS = 64  # in a step; a larger batch could not verify long lookups anyway
_HYBRID_WORKSPACE_SHARE = 0.5  # of what the weights leave
_LEARNED_VERSIONS = 3  # the base, the serving version and a canary
# With these, the user has sized the KV cache, or changed the model's memory in a way that the plan cannot follow.
_UNPLANNED_ARGS = (
    "--kv-cache-memory-bytes",
    "--num-gpu-blocks-override",
    "--cpu-offload-gb",
    "--offload-group-size",
    "--decode-context-parallel-size",
    "-dcp",
    "--hf-overrides",
    "--config",
)


@dataclass(frozen=True, slots=True)
class GpuPlan:
    spec: ClusterSpec  # with the planned settings
    placement: Placement
    division: Division | None  # None if vLLM is left to find out what fits
    notes: tuple[str, ...]  # for the user


def plan_for_start(spec: ClusterSpec, models: Checkpoints, gpus: Sequence[Gpu]) -> GpuPlan:
    """Like ``plan_gpus``, but raises DoesNotFit only if the weights and the KV cache alone exceed a GPU."""
    try:
        return plan_gpus(spec, models, gpus)
    except DoesNotFit as error:
        try:
            plan = plan_gpus(spec, models, gpus, is_tight=True)
        except DoesNotFit:
            raise error from None
        note = f"memory: trying to start, although vLLM may need {error.expected}, which has {error.got}"
        return replace(plan, notes=(note,))


def plan_gpus(spec: ClusterSpec, models: Checkpoints, gpus: Sequence[Gpu], *, is_tight: bool = False) -> GpuPlan:
    """A draft model without a device gets a spare GPU, or else shares the emptiest. Lookups get what is to spare.

    Raises DoesNotFit, or InvalidRequest for wrong arguments or too few GPUs.
    """
    is_hybrid = _is_hybrid(spec, models)
    if is_hybrid and not vllm_launch.configures_head(Configurations(spec).verifier.engine.vllm.args):
        spec = with_default_draft_tokens(spec, _HYBRID_DRAFT_TOKENS)
    configs = Configurations(spec)
    make_plan = partial(_plan_with_draft, models=models, gpus=gpus, is_tight=is_tight)
    if configs.overrides("verifier", _LOOKUP_KEY):
        return make_plan(spec)

    def plan_with(length: int) -> GpuPlan:
        is_default = length == configs.verifier.engine.vllm.lookup_tokens(has_states=is_hybrid)
        return make_plan(spec if is_default else spec.with_settings(f"verifier.{_LOOKUP_KEY}={length}"))

    shortest = plan_with(0)
    if shortest.division is None:
        return make_plan(spec)
    lengths = _HYBRID_LOOKUP_LENGTHS if is_hybrid else _LOOKUP_LENGTHS
    for length in () if is_tight else lengths:
        with suppress(DoesNotFit):
            if _keeps_capacity((plan := plan_with(length)).division, shortest.division, is_hybrid=is_hybrid):
                return plan
    return shortest


def _keeps_capacity(longer: Division | None, shortest: Division, *, is_hybrid: bool) -> bool:
    """Long lookups need memory for their logits, and on a hybrid model a recurrent state for each token and request."""
    if longer is None or longer.context < _KEPT_CONTEXT * shortest.context:
        return False
    if not is_hybrid:
        return longer.requests >= shortest.requests
    rank = longer.usages[0]
    leaves_kv_cache = rank.workspace <= _HYBRID_WORKSPACE_SHARE * (rank.gpu.free_bytes - rank.weights)
    return leaves_kv_cache and longer.requests >= min(shortest.requests, _HYBRID_REQUESTS)


def _plan_with_draft(spec: ClusterSpec, models: Checkpoints, gpus: Sequence[Gpu], *, is_tight: bool) -> GpuPlan:
    configs = Configurations(spec)
    plan_as_placed = partial(_plan_as_placed, models=models, gpus=gpus, is_tight=is_tight)
    plan = plan_as_placed(spec)
    if not configs.draft_model_wants_gpu:
        return plan

    def with_draft_on(gpu: Gpu) -> GpuPlan:
        return plan_as_placed(spec.with_settings(f"draft.engine.device=cuda:{gpus.index(gpu)}"))

    taken = plan.placement.verifier_gpus
    spare = [gpu for gpu in by_free_memory(gpus) if gpu not in taken]
    if taken and spare:
        with suppress(DoesNotFit):
            return with_draft_on(plan.placement.only_draft_gpu or spare[0])
    if plan.division is not None:
        return with_draft_on(taken[0])
    share = "--set draft.engine.device=cuda -- --gpu-memory-utilization=SHARE"
    return replace(plan, notes=(*plan.notes, f"draft: the draft model runs on the CPU; to share a GPU, add {share}"))


def _is_hybrid(spec: ClusterSpec, models: Checkpoints) -> bool:
    engine = Configurations(spec).verifier.engine
    return engine.model in models and model_size(models[engine.model], engine.dtype, engine.vllm.args).state_bytes > 0


def with_default_draft_tokens(spec: ClusterSpec, count: int) -> ClusterSpec:
    """Set the verifiers' ``num_speculative_tokens``, unless the user has."""
    key = "engine.vllm.num_speculative_tokens"
    return spec if Configurations(spec).overrides("verifier", key) else spec.with_settings(f"verifier.{key}={count}")


def _plan_as_placed(spec: ClusterSpec, models: Checkpoints, gpus: Sequence[Gpu], *, is_tight: bool) -> GpuPlan:
    """Verifiers keep away from the drafters' GPUs, unless the others are too small or too busy."""
    with suppress(DoesNotFit):
        return _plan(spec, models, gpus, avoid_drafters=True, is_tight=is_tight)
    return _plan(spec, models, gpus, avoid_drafters=False, is_tight=is_tight)


def _plan(
    spec: ClusterSpec, models: Checkpoints, gpus: Sequence[Gpu], *, avoid_drafters: bool, is_tight: bool
) -> GpuPlan:
    configs = Configurations(spec)
    args = configs.verifier.engine.vllm.args
    placement = place(gpus, spec.verifiers, args, configs.draft_device_by_section(), avoid_drafters=avoid_drafters)
    if reason := _why_unplanned(configs, models, placement):
        if placement.verifiers and placement.is_shared and vllm_launch.utilization(args) is None:
            expected = "the target's share of the GPU that it has in common with a drafter"
            hint = f"it cannot be derived, since {reason}"
            raise InvalidRequest("--gpu-memory-utilization", expected=expected, got=None, hint=hint)
        return GpuPlan(spec, placement, None, (f"memory: left to vLLM, since {reason}",))
    demand = replace(_demand(spec, configs, models, placement), is_tight=is_tight)
    division = divide(demand)
    return GpuPlan(_with_division(spec, demand, division), placement, division, tuple(_describe(demand, division)))


def _why_unplanned(configs: Configurations, models: Checkpoints, placement: Placement) -> str:
    if not placement.verifiers:
        return "its GPUs are not known"
    for gpu in (*placement.verifier_gpus, *placement.drafters.values()):
        if not gpu.total_bytes:
            return f"the memory of {gpu} is not known"
    if any(name not in models for name in configs.models()):
        return "a fake model has no size"
    args = configs.verifier.engine.vllm.args
    return next((f"{name} is given" for name in _UNPLANNED_ARGS if vllm_launch.is_given(args, name)), "")


def _demand(spec: ClusterSpec, configs: Configurations, models: Checkpoints, placement: Placement) -> Demand:
    verifier = configs.verifier
    engine, args = verifier.engine, verifier.engine.vllm.args
    if not models[engine.model].divides_among(ranks := vllm_launch.tensor_parallel_size(args)):
        expected = "a divisor of the model's number of attention heads"
        raise InvalidRequest("--tensor-parallel-size", expected=expected, got=ranks)
    target = model_size(models[engine.model], engine.dtype, args)
    if (head := vllm_launch.head_model(args)) in models and head != engine.model:
        target = _with_head(target, model_size(models[head], engine.dtype, args))
    target = replace(target, step_tokens=vllm_step_tokens(args, placement.verifier_gpus[0]))
    num_draft_tokens = vllm_launch.num_draft_tokens(args) or engine.vllm.num_speculative_tokens
    num_draft_tokens = max(num_draft_tokens, engine.vllm.lookup_tokens(has_states=target.state_bytes > 0))
    return Demand(
        target=target,
        gpus=placement.verifier_gpus,
        drafts=tuple(_draft_loads(spec, configs, models, placement, target)),
        num_draft_tokens=num_draft_tokens,
        max_requests=min(verifier.max_sessions, verifier.max_queue),
        states_per_request=_states_per_request(verifier, num_draft_tokens),
        requests=vllm_launch.max_num_seqs(args),
        context=vllm_launch.context_length(args),
        utilization=vllm_launch.utilization(args),
    )


def _with_head(target: ModelSize, head: ModelSize) -> ModelSize:
    """Add a head's weights and KV cache. Its sliding-window layers count as full attention, which is an upper bound."""
    per_token = target.full_per_token + head.full_per_token + head.sliding_per_token
    return replace(target, weights=target.weights + head.weights, full_per_token=per_token)


def _states_per_request(verifier: VerifierConfig, num_draft_tokens: int) -> int:
    """vLLM keeps a request's state after each draft token too, and one more for its prefix cache."""
    caches_prefixes = verifier.share_prefixes and "--no-enable-prefix-caching" not in verifier.engine.vllm.args
    return 1 + num_draft_tokens + caches_prefixes


def _draft_loads(
    spec: ClusterSpec, configs: Configurations, models: Checkpoints, placement: Placement, target: ModelSize
) -> Iterator[DraftLoad]:
    draft = configs.draft
    copies = spec.drafts * (_LEARNED_VERSIONS if spec.learn else 1)
    for gpu in dict.fromkeys(placement.drafters.values()):
        yield DraftLoad(gpu, spec.drafts * DRAFT_PROCESS_BYTES)
    if "hidden" in placement.drafters:  # it has its own copy of the target's embedding and output head
        tables = int(2 * target.vocab_size * target.hidden_size * bytes_per_value(draft.hidden.dtype))
        yield DraftLoad(placement.drafters["hidden"], copies * (hidden_drafter_bytes(draft.hidden) + tables))
    if "engine" in placement.drafters and draft.engine is not None:
        yield _draft_model_load(draft.engine, models[draft.engine.model], placement.drafters["engine"], copies)


def _draft_model_load(engine: DraftEngineConfig, model: Checkpoint, gpu: Gpu, copies: int) -> DraftLoad:
    size = model_size(model, engine.dtype, engine.vllm.args)
    token_bytes = size.full_per_token + size.sliding_per_token  # all its layers share one page table
    if share := vllm_launch.utilization(engine.vllm.args):
        return DraftLoad(gpu, copies * int(share * gpu.total_bytes))
    if engine.kv_tokens:
        return DraftLoad(gpu, copies * (size.weights + engine.kv_tokens * token_bytes))
    if limit := engine.kv_max_bytes or int((engine.kv_memory_fraction or 0) * gpu.free_bytes):
        return DraftLoad(gpu, copies * (size.weights + min(limit, MAX_TOKENS * token_bytes)))
    return DraftLoad(gpu, copies * size.weights, copies * token_bytes)


def _with_division(spec: ClusterSpec, demand: Demand, division: Division) -> ClusterSpec:
    has_unequal_gpus = len({gpu.total_bytes for gpu in demand.gpus}) > 1
    # vLLM measures what the plan only estimates. Without this argument, the verifier rounds it so that replicas agree.
    if demand.context is None and spec.verifiers == 1:
        spec = spec.with_engine_args(f"--max-model-len={vllm_launch.LONGEST_THAT_FITS}")
    elif demand.context is None and has_unequal_gpus and division.context < demand.target.default_context:
        limit = round_down_context(division.context, None)  # as the verifier on the smallest GPU is expected to
        spec = spec.with_settings(f"verifier.engine.vllm.context_limit={limit}")
    if demand.requests is None and division.requests < demand.max_requests:
        spec = spec.with_engine_args(f"--max-num-seqs={division.requests}")
    if demand.utilization is None and division.utilization is not None:
        spec = spec.with_engine_args(f"--gpu-memory-utilization={division.utilization}")
    if any(draft.bytes_per_token for draft in demand.drafts):
        spec = spec.with_settings(f"draft.engine.kv_tokens={division.draft_tokens}")
    return spec


def _describe(demand: Demand, division: Division) -> Iterator[str]:
    for usage in division.usages:
        free = format_bytes(usage.gpu.free_bytes)
        yield f"memory: {usage.gpu} has {free} free: about {usage.describe(division.context)}"
    if demand.context is None and division.context < demand.target.default_context:
        alone = divide(replace(demand, drafts=())).context
        without = f", or {alone:,} without a drafter on its GPU" if alone > division.context else ""
        full = demand.target.default_context
        yield f"memory: room for about {division.context:,} of the model's {full:,} tokens of context{without}"
    if demand.requests is None and division.requests < demand.max_requests:
        yield f"memory: a step takes up to {division.requests} requests; -- --max-num-seqs changes that"
    if demand.num_draft_tokens < LOOKUP_TOKENS:
        yield f"memory: a request verifies up to {demand.num_draft_tokens} drafts; verifier.{_LOOKUP_KEY} changes that"

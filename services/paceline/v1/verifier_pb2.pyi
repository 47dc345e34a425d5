from paceline.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class FindImagesRequest(_message.Message):
    __slots__ = ("cache_scope", "digests")
    CACHE_SCOPE_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    cache_scope: str
    digests: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, cache_scope: _Optional[str] = ..., digests: _Optional[_Iterable[bytes]] = ...) -> None: ...

class FindImagesResponse(_message.Message):
    __slots__ = ("missing",)
    MISSING_FIELD_NUMBER: _ClassVar[int]
    missing: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, missing: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ImageChunk(_message.Message):
    __slots__ = ("cache_scope", "digest", "width", "height", "rgb")
    CACHE_SCOPE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    WIDTH_FIELD_NUMBER: _ClassVar[int]
    HEIGHT_FIELD_NUMBER: _ClassVar[int]
    RGB_FIELD_NUMBER: _ClassVar[int]
    cache_scope: str
    digest: bytes
    width: int
    height: int
    rgb: bytes
    def __init__(self, cache_scope: _Optional[str] = ..., digest: _Optional[bytes] = ..., width: _Optional[int] = ..., height: _Optional[int] = ..., rgb: _Optional[bytes] = ...) -> None: ...

class ImageTokens(_message.Message):
    __slots__ = ("tokens", "text_before", "text_after")
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    TEXT_BEFORE_FIELD_NUMBER: _ClassVar[int]
    TEXT_AFTER_FIELD_NUMBER: _ClassVar[int]
    tokens: _containers.RepeatedScalarFieldContainer[int]
    text_before: str
    text_after: str
    def __init__(self, tokens: _Optional[_Iterable[int]] = ..., text_before: _Optional[str] = ..., text_after: _Optional[str] = ...) -> None: ...

class ImageSupport(_message.Message):
    __slots__ = ("max_tokens", "max_pixels", "fingerprint")
    MAX_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MAX_PIXELS_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    max_tokens: int
    max_pixels: int
    fingerprint: str
    def __init__(self, max_tokens: _Optional[int] = ..., max_pixels: _Optional[int] = ..., fingerprint: _Optional[str] = ...) -> None: ...

class FetchTokenizerRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeCacheRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CacheDescription(_message.Message):
    __slots__ = ("tiers", "tenants", "usage")
    TIERS_FIELD_NUMBER: _ClassVar[int]
    TENANTS_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    tiers: _containers.RepeatedCompositeFieldContainer[CacheTierCounters]
    tenants: _containers.RepeatedCompositeFieldContainer[TenantUsage]
    usage: CacheUsage
    def __init__(self, tiers: _Optional[_Iterable[_Union[CacheTierCounters, _Mapping]]] = ..., tenants: _Optional[_Iterable[_Union[TenantUsage, _Mapping]]] = ..., usage: _Optional[_Union[CacheUsage, _Mapping]] = ...) -> None: ...

class CacheTierCounters(_message.Message):
    __slots__ = ("name", "counters")
    class CountersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    COUNTERS_FIELD_NUMBER: _ClassVar[int]
    name: str
    counters: _containers.ScalarMap[str, int]
    def __init__(self, name: _Optional[str] = ..., counters: _Optional[_Mapping[str, int]] = ...) -> None: ...

class TenantUsage(_message.Message):
    __slots__ = ("tenant", "bytes", "hits")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    HITS_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    bytes: int
    hits: int
    def __init__(self, tenant: _Optional[str] = ..., bytes: _Optional[int] = ..., hits: _Optional[int] = ...) -> None: ...

class VerifierDescription(_message.Message):
    __slots__ = ("protocol_version", "sampler_version", "incarnation", "limits", "model", "cost_curve", "projectors", "codec_fingerprint", "capabilities", "resources", "max_credit", "head", "has_draft_buffers", "takes_columns", "images", "text_only_reason")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    SAMPLER_VERSION_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    COST_CURVE_FIELD_NUMBER: _ClassVar[int]
    PROJECTORS_FIELD_NUMBER: _ClassVar[int]
    CODEC_FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    CAPABILITIES_FIELD_NUMBER: _ClassVar[int]
    RESOURCES_FIELD_NUMBER: _ClassVar[int]
    MAX_CREDIT_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    HAS_DRAFT_BUFFERS_FIELD_NUMBER: _ClassVar[int]
    TAKES_COLUMNS_FIELD_NUMBER: _ClassVar[int]
    IMAGES_FIELD_NUMBER: _ClassVar[int]
    TEXT_ONLY_REASON_FIELD_NUMBER: _ClassVar[int]
    protocol_version: str
    sampler_version: str
    incarnation: str
    limits: _common_pb2.WorkerLimits
    model: _common_pb2.ModelDescription
    cost_curve: _containers.RepeatedCompositeFieldContainer[_common_pb2.CostPoint]
    projectors: _containers.RepeatedScalarFieldContainer[str]
    codec_fingerprint: str
    capabilities: Capabilities
    resources: _common_pb2.ComputeResources
    max_credit: int
    head: HeadDescription
    has_draft_buffers: bool
    takes_columns: bool
    images: ImageSupport
    text_only_reason: str
    def __init__(self, protocol_version: _Optional[str] = ..., sampler_version: _Optional[str] = ..., incarnation: _Optional[str] = ..., limits: _Optional[_Union[_common_pb2.WorkerLimits, _Mapping]] = ..., model: _Optional[_Union[_common_pb2.ModelDescription, _Mapping]] = ..., cost_curve: _Optional[_Iterable[_Union[_common_pb2.CostPoint, _Mapping]]] = ..., projectors: _Optional[_Iterable[str]] = ..., codec_fingerprint: _Optional[str] = ..., capabilities: _Optional[_Union[Capabilities, _Mapping]] = ..., resources: _Optional[_Union[_common_pb2.ComputeResources, _Mapping]] = ..., max_credit: _Optional[int] = ..., head: _Optional[_Union[HeadDescription, _Mapping]] = ..., has_draft_buffers: _Optional[bool] = ..., takes_columns: _Optional[bool] = ..., images: _Optional[_Union[ImageSupport, _Mapping]] = ..., text_only_reason: _Optional[str] = ...) -> None: ...

class HeadDescription(_message.Message):
    __slots__ = ("model_id", "fingerprint")
    MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    model_id: str
    fingerprint: str
    def __init__(self, model_id: _Optional[str] = ..., fingerprint: _Optional[str] = ...) -> None: ...

class Capabilities(_message.Message):
    __slots__ = ("engine", "unsupported_options", "identical_text", "drafts_in_prefill", "declared_options")
    ENGINE_FIELD_NUMBER: _ClassVar[int]
    UNSUPPORTED_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    IDENTICAL_TEXT_FIELD_NUMBER: _ClassVar[int]
    DRAFTS_IN_PREFILL_FIELD_NUMBER: _ClassVar[int]
    DECLARED_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    engine: str
    unsupported_options: _containers.RepeatedScalarFieldContainer[str]
    identical_text: bool
    drafts_in_prefill: bool
    declared_options: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, engine: _Optional[str] = ..., unsupported_options: _Optional[_Iterable[str]] = ..., identical_text: _Optional[bool] = ..., drafts_in_prefill: _Optional[bool] = ..., declared_options: _Optional[_Iterable[str]] = ...) -> None: ...

class FeatureFeed(_message.Message):
    __slots__ = ("address", "incarnation", "lease_epoch", "projector")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PROJECTOR_FIELD_NUMBER: _ClassVar[int]
    address: str
    incarnation: str
    lease_epoch: int
    projector: str
    def __init__(self, address: _Optional[str] = ..., incarnation: _Optional[str] = ..., lease_epoch: _Optional[int] = ..., projector: _Optional[str] = ...) -> None: ...

class VerifyTask(_message.Message):
    __slots__ = ("fence", "draft_tokens", "drafter", "proposer_model_id", "trace", "distributions", "feed", "features_later", "confidence", "credit", "is_update", "round_spans", "max_head_drafts", "takes_columns", "more", "max_lookup_drafts")
    FENCE_FIELD_NUMBER: _ClassVar[int]
    DRAFT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    DRAFTER_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    TRACE_FIELD_NUMBER: _ClassVar[int]
    DISTRIBUTIONS_FIELD_NUMBER: _ClassVar[int]
    FEED_FIELD_NUMBER: _ClassVar[int]
    FEATURES_LATER_FIELD_NUMBER: _ClassVar[int]
    CONFIDENCE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    IS_UPDATE_FIELD_NUMBER: _ClassVar[int]
    ROUND_SPANS_FIELD_NUMBER: _ClassVar[int]
    MAX_HEAD_DRAFTS_FIELD_NUMBER: _ClassVar[int]
    TAKES_COLUMNS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    MAX_LOOKUP_DRAFTS_FIELD_NUMBER: _ClassVar[int]
    fence: _common_pb2.Fence
    draft_tokens: _containers.RepeatedScalarFieldContainer[int]
    drafter: str
    proposer_model_id: str
    trace: _common_pb2.TraceContext
    distributions: _containers.RepeatedCompositeFieldContainer[_common_pb2.SparseDistribution]
    feed: FeatureFeed
    features_later: bool
    confidence: _containers.RepeatedScalarFieldContainer[float]
    credit: int
    is_update: bool
    round_spans: bool
    max_head_drafts: int
    takes_columns: bool
    more: VerifyTaskColumns
    max_lookup_drafts: int
    def __init__(self, fence: _Optional[_Union[_common_pb2.Fence, _Mapping]] = ..., draft_tokens: _Optional[_Iterable[int]] = ..., drafter: _Optional[str] = ..., proposer_model_id: _Optional[str] = ..., trace: _Optional[_Union[_common_pb2.TraceContext, _Mapping]] = ..., distributions: _Optional[_Iterable[_Union[_common_pb2.SparseDistribution, _Mapping]]] = ..., feed: _Optional[_Union[FeatureFeed, _Mapping]] = ..., features_later: _Optional[bool] = ..., confidence: _Optional[_Iterable[float]] = ..., credit: _Optional[int] = ..., is_update: _Optional[bool] = ..., round_spans: _Optional[bool] = ..., max_head_drafts: _Optional[int] = ..., takes_columns: _Optional[bool] = ..., more: _Optional[_Union[VerifyTaskColumns, _Mapping]] = ..., max_lookup_drafts: _Optional[int] = ...) -> None: ...

class VerifyTaskColumns(_message.Message):
    __slots__ = ("fences", "proposals", "traceparents")
    FENCES_FIELD_NUMBER: _ClassVar[int]
    PROPOSALS_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENTS_FIELD_NUMBER: _ClassVar[int]
    fences: _common_pb2.FenceColumns
    proposals: _common_pb2.ProposalColumns
    traceparents: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, fences: _Optional[_Union[_common_pb2.FenceColumns, _Mapping]] = ..., proposals: _Optional[_Union[_common_pb2.ProposalColumns, _Mapping]] = ..., traceparents: _Optional[_Iterable[str]] = ...) -> None: ...

class VerifyBatch(_message.Message):
    __slots__ = ("router_id", "tasks", "tree_columns", "step_interval_us")
    ROUTER_ID_FIELD_NUMBER: _ClassVar[int]
    TASKS_FIELD_NUMBER: _ClassVar[int]
    TREE_COLUMNS_FIELD_NUMBER: _ClassVar[int]
    STEP_INTERVAL_US_FIELD_NUMBER: _ClassVar[int]
    router_id: str
    tasks: _containers.RepeatedCompositeFieldContainer[VerifyTask]
    tree_columns: _containers.RepeatedCompositeFieldContainer[_common_pb2.TreeColumns]
    step_interval_us: int
    def __init__(self, router_id: _Optional[str] = ..., tasks: _Optional[_Iterable[_Union[VerifyTask, _Mapping]]] = ..., tree_columns: _Optional[_Iterable[_Union[_common_pb2.TreeColumns, _Mapping]]] = ..., step_interval_us: _Optional[int] = ...) -> None: ...

class Verdict(_message.Message):
    __slots__ = ("tokens", "sources", "verify_len", "accepted", "text", "finish", "verifier_model_id", "logprobs", "prompt_logprobs", "lossy", "drafter", "cached", "tree_id", "proposer", "confidences")
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    VERIFY_LEN_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    FINISH_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    LOGPROBS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_LOGPROBS_FIELD_NUMBER: _ClassVar[int]
    LOSSY_FIELD_NUMBER: _ClassVar[int]
    DRAFTER_FIELD_NUMBER: _ClassVar[int]
    CACHED_FIELD_NUMBER: _ClassVar[int]
    TREE_ID_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_FIELD_NUMBER: _ClassVar[int]
    CONFIDENCES_FIELD_NUMBER: _ClassVar[int]
    tokens: _containers.RepeatedScalarFieldContainer[int]
    sources: _containers.RepeatedScalarFieldContainer[_common_pb2.TokenSource]
    verify_len: int
    accepted: int
    text: str
    finish: _common_pb2.Finish
    verifier_model_id: str
    logprobs: _containers.RepeatedCompositeFieldContainer[_common_pb2.TokenLogprobs]
    prompt_logprobs: _containers.RepeatedCompositeFieldContainer[_common_pb2.TokenLogprobs]
    lossy: bool
    drafter: str
    cached: int
    tree_id: int
    proposer: _common_pb2.Proposer
    confidences: bytes
    def __init__(self, tokens: _Optional[_Iterable[int]] = ..., sources: _Optional[_Iterable[_Union[_common_pb2.TokenSource, str]]] = ..., verify_len: _Optional[int] = ..., accepted: _Optional[int] = ..., text: _Optional[str] = ..., finish: _Optional[_Union[_common_pb2.Finish, _Mapping]] = ..., verifier_model_id: _Optional[str] = ..., logprobs: _Optional[_Iterable[_Union[_common_pb2.TokenLogprobs, _Mapping]]] = ..., prompt_logprobs: _Optional[_Iterable[_Union[_common_pb2.TokenLogprobs, _Mapping]]] = ..., lossy: _Optional[bool] = ..., drafter: _Optional[str] = ..., cached: _Optional[int] = ..., tree_id: _Optional[int] = ..., proposer: _Optional[_Union[_common_pb2.Proposer, _Mapping]] = ..., confidences: _Optional[bytes] = ...) -> None: ...

class VerifyResult(_message.Message):
    __slots__ = ("fence", "verdict", "resync", "timing", "continues")
    FENCE_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    RESYNC_FIELD_NUMBER: _ClassVar[int]
    TIMING_FIELD_NUMBER: _ClassVar[int]
    CONTINUES_FIELD_NUMBER: _ClassVar[int]
    fence: _common_pb2.Fence
    verdict: Verdict
    resync: _common_pb2.Resync
    timing: _common_pb2.Timing
    continues: bool
    def __init__(self, fence: _Optional[_Union[_common_pb2.Fence, _Mapping]] = ..., verdict: _Optional[_Union[Verdict, _Mapping]] = ..., resync: _Optional[_Union[_common_pb2.Resync, _Mapping]] = ..., timing: _Optional[_Union[_common_pb2.Timing, _Mapping]] = ..., continues: _Optional[bool] = ...) -> None: ...

class VerdictColumns(_message.Message):
    __slots__ = ("incarnation", "verifier_model_id", "session_ids", "lease_epochs", "round_ids", "base_lens", "verify_lens", "accepted", "texts", "drafters", "tree_ids", "confidences", "residence_us", "continues", "proposer_indices", "proposers", "tokens")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    VERIFIER_MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_IDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    ROUND_IDS_FIELD_NUMBER: _ClassVar[int]
    BASE_LENS_FIELD_NUMBER: _ClassVar[int]
    VERIFY_LENS_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    TEXTS_FIELD_NUMBER: _ClassVar[int]
    DRAFTERS_FIELD_NUMBER: _ClassVar[int]
    TREE_IDS_FIELD_NUMBER: _ClassVar[int]
    CONFIDENCES_FIELD_NUMBER: _ClassVar[int]
    RESIDENCE_US_FIELD_NUMBER: _ClassVar[int]
    CONTINUES_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_INDICES_FIELD_NUMBER: _ClassVar[int]
    PROPOSERS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    incarnation: str
    verifier_model_id: str
    session_ids: _containers.RepeatedScalarFieldContainer[str]
    lease_epochs: _containers.RepeatedScalarFieldContainer[int]
    round_ids: _containers.RepeatedScalarFieldContainer[int]
    base_lens: _containers.RepeatedScalarFieldContainer[int]
    verify_lens: _containers.RepeatedScalarFieldContainer[int]
    accepted: _containers.RepeatedScalarFieldContainer[int]
    texts: _containers.RepeatedScalarFieldContainer[str]
    drafters: _containers.RepeatedScalarFieldContainer[str]
    tree_ids: _containers.RepeatedScalarFieldContainer[int]
    confidences: _containers.RepeatedScalarFieldContainer[bytes]
    residence_us: _containers.RepeatedScalarFieldContainer[int]
    continues: _containers.RepeatedScalarFieldContainer[bool]
    proposer_indices: _containers.RepeatedScalarFieldContainer[int]
    proposers: _containers.RepeatedCompositeFieldContainer[_common_pb2.Proposer]
    tokens: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, incarnation: _Optional[str] = ..., verifier_model_id: _Optional[str] = ..., session_ids: _Optional[_Iterable[str]] = ..., lease_epochs: _Optional[_Iterable[int]] = ..., round_ids: _Optional[_Iterable[int]] = ..., base_lens: _Optional[_Iterable[int]] = ..., verify_lens: _Optional[_Iterable[int]] = ..., accepted: _Optional[_Iterable[int]] = ..., texts: _Optional[_Iterable[str]] = ..., drafters: _Optional[_Iterable[str]] = ..., tree_ids: _Optional[_Iterable[int]] = ..., confidences: _Optional[_Iterable[bytes]] = ..., residence_us: _Optional[_Iterable[int]] = ..., continues: _Optional[_Iterable[bool]] = ..., proposer_indices: _Optional[_Iterable[int]] = ..., proposers: _Optional[_Iterable[_Union[_common_pb2.Proposer, _Mapping]]] = ..., tokens: _Optional[_Iterable[int]] = ...) -> None: ...

class StepReport(_message.Message):
    __slots__ = ("step_id", "sessions", "tokens", "duration_us", "waiting", "preemptions", "recomputed_tokens", "cost_curve", "ended_us", "draft_round_trip_us")
    STEP_ID_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    DURATION_US_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    PREEMPTIONS_FIELD_NUMBER: _ClassVar[int]
    RECOMPUTED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    COST_CURVE_FIELD_NUMBER: _ClassVar[int]
    ENDED_US_FIELD_NUMBER: _ClassVar[int]
    DRAFT_ROUND_TRIP_US_FIELD_NUMBER: _ClassVar[int]
    step_id: int
    sessions: int
    tokens: int
    duration_us: int
    waiting: int
    preemptions: int
    recomputed_tokens: int
    cost_curve: _containers.RepeatedCompositeFieldContainer[_common_pb2.CostPoint]
    ended_us: int
    draft_round_trip_us: int
    def __init__(self, step_id: _Optional[int] = ..., sessions: _Optional[int] = ..., tokens: _Optional[int] = ..., duration_us: _Optional[int] = ..., waiting: _Optional[int] = ..., preemptions: _Optional[int] = ..., recomputed_tokens: _Optional[int] = ..., cost_curve: _Optional[_Iterable[_Union[_common_pb2.CostPoint, _Mapping]]] = ..., ended_us: _Optional[int] = ..., draft_round_trip_us: _Optional[int] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("session_ids", "kv_held", "num_received_tasks")
    SESSION_IDS_FIELD_NUMBER: _ClassVar[int]
    KV_HELD_FIELD_NUMBER: _ClassVar[int]
    NUM_RECEIVED_TASKS_FIELD_NUMBER: _ClassVar[int]
    session_ids: _containers.RepeatedScalarFieldContainer[str]
    kv_held: int
    num_received_tasks: int
    def __init__(self, session_ids: _Optional[_Iterable[str]] = ..., kv_held: _Optional[int] = ..., num_received_tasks: _Optional[int] = ...) -> None: ...

class CacheTier(_message.Message):
    __slots__ = ("name", "place", "trouble")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    TROUBLE_FIELD_NUMBER: _ClassVar[int]
    name: str
    place: str
    trouble: str
    def __init__(self, name: _Optional[str] = ..., place: _Optional[str] = ..., trouble: _Optional[str] = ...) -> None: ...

class TierCapacity(_message.Message):
    __slots__ = ("tier", "store_id", "tokens")
    TIER_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    tier: str
    store_id: str
    tokens: int
    def __init__(self, tier: _Optional[str] = ..., store_id: _Optional[str] = ..., tokens: _Optional[int] = ...) -> None: ...

class CacheUsage(_message.Message):
    __slots__ = ("capacities", "prompt_tokens", "redis_read_cost")
    class PromptTokensEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    CAPACITIES_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    REDIS_READ_COST_FIELD_NUMBER: _ClassVar[int]
    capacities: _containers.RepeatedCompositeFieldContainer[TierCapacity]
    prompt_tokens: _containers.ScalarMap[str, int]
    redis_read_cost: float
    def __init__(self, capacities: _Optional[_Iterable[_Union[TierCapacity, _Mapping]]] = ..., prompt_tokens: _Optional[_Mapping[str, int]] = ..., redis_read_cost: _Optional[float] = ...) -> None: ...

class VerifyBatchResult(_message.Message):
    __slots__ = ("results", "step", "heartbeat", "leaving", "cache", "later_steps", "verdicts", "cache_usage", "sent_us")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    CACHE_FIELD_NUMBER: _ClassVar[int]
    LATER_STEPS_FIELD_NUMBER: _ClassVar[int]
    VERDICTS_FIELD_NUMBER: _ClassVar[int]
    CACHE_USAGE_FIELD_NUMBER: _ClassVar[int]
    SENT_US_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[VerifyResult]
    step: StepReport
    heartbeat: Heartbeat
    leaving: bool
    cache: _containers.RepeatedCompositeFieldContainer[CacheTier]
    later_steps: _containers.RepeatedCompositeFieldContainer[VerifyBatchResult]
    verdicts: VerdictColumns
    cache_usage: CacheUsage
    sent_us: int
    def __init__(self, results: _Optional[_Iterable[_Union[VerifyResult, _Mapping]]] = ..., step: _Optional[_Union[StepReport, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., leaving: _Optional[bool] = ..., cache: _Optional[_Iterable[_Union[CacheTier, _Mapping]]] = ..., later_steps: _Optional[_Iterable[_Union[VerifyBatchResult, _Mapping]]] = ..., verdicts: _Optional[_Union[VerdictColumns, _Mapping]] = ..., cache_usage: _Optional[_Union[CacheUsage, _Mapping]] = ..., sent_us: _Optional[int] = ...) -> None: ...

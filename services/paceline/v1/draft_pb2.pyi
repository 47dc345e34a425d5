from paceline.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DrafterDescription(_message.Message):
    __slots__ = ("name", "model", "needs_features", "projector", "feature_width", "grows_trees")
    NAME_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    NEEDS_FEATURES_FIELD_NUMBER: _ClassVar[int]
    PROJECTOR_FIELD_NUMBER: _ClassVar[int]
    FEATURE_WIDTH_FIELD_NUMBER: _ClassVar[int]
    GROWS_TREES_FIELD_NUMBER: _ClassVar[int]
    name: str
    model: _common_pb2.ModelDescription
    needs_features: bool
    projector: str
    feature_width: int
    grows_trees: bool
    def __init__(self, name: _Optional[str] = ..., model: _Optional[_Union[_common_pb2.ModelDescription, _Mapping]] = ..., needs_features: _Optional[bool] = ..., projector: _Optional[str] = ..., feature_width: _Optional[int] = ..., grows_trees: _Optional[bool] = ...) -> None: ...

class DraftDescription(_message.Message):
    __slots__ = ("protocol_version", "sampler_version", "incarnation", "limits", "drafters", "preferred_drafter", "fallback_drafter", "resources", "takes_cache_salt", "takes_columns")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    SAMPLER_VERSION_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    DRAFTERS_FIELD_NUMBER: _ClassVar[int]
    PREFERRED_DRAFTER_FIELD_NUMBER: _ClassVar[int]
    FALLBACK_DRAFTER_FIELD_NUMBER: _ClassVar[int]
    RESOURCES_FIELD_NUMBER: _ClassVar[int]
    TAKES_CACHE_SALT_FIELD_NUMBER: _ClassVar[int]
    TAKES_COLUMNS_FIELD_NUMBER: _ClassVar[int]
    protocol_version: str
    sampler_version: str
    incarnation: str
    limits: _common_pb2.WorkerLimits
    drafters: _containers.RepeatedCompositeFieldContainer[DrafterDescription]
    preferred_drafter: str
    fallback_drafter: str
    resources: _common_pb2.ComputeResources
    takes_cache_salt: bool
    takes_columns: bool
    def __init__(self, protocol_version: _Optional[str] = ..., sampler_version: _Optional[str] = ..., incarnation: _Optional[str] = ..., limits: _Optional[_Union[_common_pb2.WorkerLimits, _Mapping]] = ..., drafters: _Optional[_Iterable[_Union[DrafterDescription, _Mapping]]] = ..., preferred_drafter: _Optional[str] = ..., fallback_drafter: _Optional[str] = ..., resources: _Optional[_Union[_common_pb2.ComputeResources, _Mapping]] = ..., takes_cache_salt: _Optional[bool] = ..., takes_columns: _Optional[bool] = ...) -> None: ...

class DraftTask(_message.Message):
    __slots__ = ("fence", "appended", "append_from", "max_draft_tokens", "trace", "deadline_us", "token_us", "row_us", "rows_us", "proposer_limits", "max_lookup_tokens", "load", "tree_interval_us", "more")
    FENCE_FIELD_NUMBER: _ClassVar[int]
    APPENDED_FIELD_NUMBER: _ClassVar[int]
    APPEND_FROM_FIELD_NUMBER: _ClassVar[int]
    MAX_DRAFT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TRACE_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_US_FIELD_NUMBER: _ClassVar[int]
    TOKEN_US_FIELD_NUMBER: _ClassVar[int]
    ROW_US_FIELD_NUMBER: _ClassVar[int]
    ROWS_US_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_LIMITS_FIELD_NUMBER: _ClassVar[int]
    MAX_LOOKUP_TOKENS_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    TREE_INTERVAL_US_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    fence: _common_pb2.Fence
    appended: _containers.RepeatedScalarFieldContainer[int]
    append_from: int
    max_draft_tokens: int
    trace: _common_pb2.TraceContext
    deadline_us: int
    token_us: int
    row_us: int
    rows_us: _containers.RepeatedScalarFieldContainer[int]
    proposer_limits: _containers.RepeatedCompositeFieldContainer[ProposerLimit]
    max_lookup_tokens: int
    load: VerifierLoad
    tree_interval_us: int
    more: DraftTaskColumns
    def __init__(self, fence: _Optional[_Union[_common_pb2.Fence, _Mapping]] = ..., appended: _Optional[_Iterable[int]] = ..., append_from: _Optional[int] = ..., max_draft_tokens: _Optional[int] = ..., trace: _Optional[_Union[_common_pb2.TraceContext, _Mapping]] = ..., deadline_us: _Optional[int] = ..., token_us: _Optional[int] = ..., row_us: _Optional[int] = ..., rows_us: _Optional[_Iterable[int]] = ..., proposer_limits: _Optional[_Iterable[_Union[ProposerLimit, _Mapping]]] = ..., max_lookup_tokens: _Optional[int] = ..., load: _Optional[_Union[VerifierLoad, _Mapping]] = ..., tree_interval_us: _Optional[int] = ..., more: _Optional[_Union[DraftTaskColumns, _Mapping]] = ...) -> None: ...

class DraftTaskColumns(_message.Message):
    __slots__ = ("fences", "appended_counts", "appended", "append_from", "max_draft_tokens", "max_lookup_tokens", "token_us", "traceparents")
    FENCES_FIELD_NUMBER: _ClassVar[int]
    APPENDED_COUNTS_FIELD_NUMBER: _ClassVar[int]
    APPENDED_FIELD_NUMBER: _ClassVar[int]
    APPEND_FROM_FIELD_NUMBER: _ClassVar[int]
    MAX_DRAFT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MAX_LOOKUP_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_US_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENTS_FIELD_NUMBER: _ClassVar[int]
    fences: _common_pb2.FenceColumns
    appended_counts: _containers.RepeatedScalarFieldContainer[int]
    appended: _containers.RepeatedScalarFieldContainer[int]
    append_from: _containers.RepeatedScalarFieldContainer[int]
    max_draft_tokens: _containers.RepeatedScalarFieldContainer[int]
    max_lookup_tokens: _containers.RepeatedScalarFieldContainer[int]
    token_us: _containers.RepeatedScalarFieldContainer[int]
    traceparents: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, fences: _Optional[_Union[_common_pb2.FenceColumns, _Mapping]] = ..., appended_counts: _Optional[_Iterable[int]] = ..., appended: _Optional[_Iterable[int]] = ..., append_from: _Optional[_Iterable[int]] = ..., max_draft_tokens: _Optional[_Iterable[int]] = ..., max_lookup_tokens: _Optional[_Iterable[int]] = ..., token_us: _Optional[_Iterable[int]] = ..., traceparents: _Optional[_Iterable[str]] = ...) -> None: ...

class Commits(_message.Message):
    __slots__ = ("session_ids", "lease_epochs", "positions", "counts", "tokens", "ended_us", "step_us", "draft_round_trip_us")
    SESSION_IDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    ENDED_US_FIELD_NUMBER: _ClassVar[int]
    STEP_US_FIELD_NUMBER: _ClassVar[int]
    DRAFT_ROUND_TRIP_US_FIELD_NUMBER: _ClassVar[int]
    session_ids: _containers.RepeatedScalarFieldContainer[str]
    lease_epochs: _containers.RepeatedScalarFieldContainer[int]
    positions: _containers.RepeatedScalarFieldContainer[int]
    counts: _containers.RepeatedScalarFieldContainer[int]
    tokens: _containers.RepeatedScalarFieldContainer[int]
    ended_us: int
    step_us: int
    draft_round_trip_us: int
    def __init__(self, session_ids: _Optional[_Iterable[str]] = ..., lease_epochs: _Optional[_Iterable[int]] = ..., positions: _Optional[_Iterable[int]] = ..., counts: _Optional[_Iterable[int]] = ..., tokens: _Optional[_Iterable[int]] = ..., ended_us: _Optional[int] = ..., step_us: _Optional[int] = ..., draft_round_trip_us: _Optional[int] = ...) -> None: ...

class VerifierLoad(_message.Message):
    __slots__ = ("batch_size", "plain_token_us", "shares_processor", "prefill_wait_us")
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    PLAIN_TOKEN_US_FIELD_NUMBER: _ClassVar[int]
    SHARES_PROCESSOR_FIELD_NUMBER: _ClassVar[int]
    PREFILL_WAIT_US_FIELD_NUMBER: _ClassVar[int]
    batch_size: int
    plain_token_us: int
    shares_processor: bool
    prefill_wait_us: int
    def __init__(self, batch_size: _Optional[int] = ..., plain_token_us: _Optional[int] = ..., shares_processor: _Optional[bool] = ..., prefill_wait_us: _Optional[int] = ...) -> None: ...

class ProposerLimit(_message.Message):
    __slots__ = ("model_id", "max_draft_tokens")
    MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    MAX_DRAFT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    model_id: str
    max_draft_tokens: int
    def __init__(self, model_id: _Optional[str] = ..., max_draft_tokens: _Optional[int] = ...) -> None: ...

class DraftBatch(_message.Message):
    __slots__ = ("router_id", "tasks", "commits", "takes_columns")
    ROUTER_ID_FIELD_NUMBER: _ClassVar[int]
    TASKS_FIELD_NUMBER: _ClassVar[int]
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    TAKES_COLUMNS_FIELD_NUMBER: _ClassVar[int]
    router_id: str
    tasks: _containers.RepeatedCompositeFieldContainer[DraftTask]
    commits: _containers.RepeatedCompositeFieldContainer[Commits]
    takes_columns: bool
    def __init__(self, router_id: _Optional[str] = ..., tasks: _Optional[_Iterable[_Union[DraftTask, _Mapping]]] = ..., commits: _Optional[_Iterable[_Union[Commits, _Mapping]]] = ..., takes_columns: _Optional[bool] = ...) -> None: ...

class DraftProposal(_message.Message):
    __slots__ = ("tokens", "drafter", "proposer_model_id", "confidence", "distributions")
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    DRAFTER_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    CONFIDENCE_FIELD_NUMBER: _ClassVar[int]
    DISTRIBUTIONS_FIELD_NUMBER: _ClassVar[int]
    tokens: _containers.RepeatedScalarFieldContainer[int]
    drafter: str
    proposer_model_id: str
    confidence: _containers.RepeatedScalarFieldContainer[float]
    distributions: _containers.RepeatedCompositeFieldContainer[_common_pb2.SparseDistribution]
    def __init__(self, tokens: _Optional[_Iterable[int]] = ..., drafter: _Optional[str] = ..., proposer_model_id: _Optional[str] = ..., confidence: _Optional[_Iterable[float]] = ..., distributions: _Optional[_Iterable[_Union[_common_pb2.SparseDistribution, _Mapping]]] = ...) -> None: ...

class DraftResult(_message.Message):
    __slots__ = ("fence", "proposal", "resync", "timing", "prefill_us", "prefill_deferred", "more")
    FENCE_FIELD_NUMBER: _ClassVar[int]
    PROPOSAL_FIELD_NUMBER: _ClassVar[int]
    RESYNC_FIELD_NUMBER: _ClassVar[int]
    TIMING_FIELD_NUMBER: _ClassVar[int]
    PREFILL_US_FIELD_NUMBER: _ClassVar[int]
    PREFILL_DEFERRED_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    fence: _common_pb2.Fence
    proposal: DraftProposal
    resync: _common_pb2.Resync
    timing: _common_pb2.Timing
    prefill_us: int
    prefill_deferred: bool
    more: DraftResultColumns
    def __init__(self, fence: _Optional[_Union[_common_pb2.Fence, _Mapping]] = ..., proposal: _Optional[_Union[DraftProposal, _Mapping]] = ..., resync: _Optional[_Union[_common_pb2.Resync, _Mapping]] = ..., timing: _Optional[_Union[_common_pb2.Timing, _Mapping]] = ..., prefill_us: _Optional[int] = ..., prefill_deferred: _Optional[bool] = ..., more: _Optional[_Union[DraftResultColumns, _Mapping]] = ...) -> None: ...

class DraftResultColumns(_message.Message):
    __slots__ = ("fences", "proposals")
    FENCES_FIELD_NUMBER: _ClassVar[int]
    PROPOSALS_FIELD_NUMBER: _ClassVar[int]
    fences: _common_pb2.FenceColumns
    proposals: _common_pb2.ProposalColumns
    def __init__(self, fences: _Optional[_Union[_common_pb2.FenceColumns, _Mapping]] = ..., proposals: _Optional[_Union[_common_pb2.ProposalColumns, _Mapping]] = ...) -> None: ...

class DraftBatchResult(_message.Message):
    __slots__ = ("results", "leaving", "redis", "versions", "tree_columns")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    REDIS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    TREE_COLUMNS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[DraftResult]
    leaving: bool
    redis: RedisState
    versions: DrafterVersions
    tree_columns: _containers.RepeatedCompositeFieldContainer[_common_pb2.TreeColumns]
    def __init__(self, results: _Optional[_Iterable[_Union[DraftResult, _Mapping]]] = ..., leaving: _Optional[bool] = ..., redis: _Optional[_Union[RedisState, _Mapping]] = ..., versions: _Optional[_Union[DrafterVersions, _Mapping]] = ..., tree_columns: _Optional[_Iterable[_Union[_common_pb2.TreeColumns, _Mapping]]] = ...) -> None: ...

class DrafterVersions(_message.Message):
    __slots__ = ("drafters",)
    DRAFTERS_FIELD_NUMBER: _ClassVar[int]
    drafters: _containers.RepeatedCompositeFieldContainer[DrafterDescription]
    def __init__(self, drafters: _Optional[_Iterable[_Union[DrafterDescription, _Mapping]]] = ...) -> None: ...

class RedisState(_message.Message):
    __slots__ = ("place", "trouble")
    PLACE_FIELD_NUMBER: _ClassVar[int]
    TROUBLE_FIELD_NUMBER: _ClassVar[int]
    place: str
    trouble: str
    def __init__(self, place: _Optional[str] = ..., trouble: _Optional[str] = ...) -> None: ...

class FeatureChunk(_message.Message):
    __slots__ = ("session_id", "lease_epoch", "position", "count", "dtype", "data", "incarnation", "projector")
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PROJECTOR_FIELD_NUMBER: _ClassVar[int]
    session_id: str
    lease_epoch: int
    position: int
    count: int
    dtype: str
    data: bytes
    incarnation: str
    projector: str
    def __init__(self, session_id: _Optional[str] = ..., lease_epoch: _Optional[int] = ..., position: _Optional[int] = ..., count: _Optional[int] = ..., dtype: _Optional[str] = ..., data: _Optional[bytes] = ..., incarnation: _Optional[str] = ..., projector: _Optional[str] = ...) -> None: ...

class FeatureWant(_message.Message):
    __slots__ = ("session_id", "lease_epoch", "position", "refused")
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    session_id: str
    lease_epoch: int
    position: int
    refused: bool
    def __init__(self, session_id: _Optional[str] = ..., lease_epoch: _Optional[int] = ..., position: _Optional[int] = ..., refused: _Optional[bool] = ...) -> None: ...

class FeatureCredit(_message.Message):
    __slots__ = ("bytes", "wants")
    BYTES_FIELD_NUMBER: _ClassVar[int]
    WANTS_FIELD_NUMBER: _ClassVar[int]
    bytes: int
    wants: _containers.RepeatedCompositeFieldContainer[FeatureWant]
    def __init__(self, bytes: _Optional[int] = ..., wants: _Optional[_Iterable[_Union[FeatureWant, _Mapping]]] = ...) -> None: ...

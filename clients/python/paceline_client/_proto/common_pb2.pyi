from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TokenSource(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TOKEN_SOURCE_UNSPECIFIED: _ClassVar[TokenSource]
    TOKEN_SOURCE_ACCEPTED: _ClassVar[TokenSource]
    TOKEN_SOURCE_CORRECTED: _ClassVar[TokenSource]
    TOKEN_SOURCE_BONUS: _ClassVar[TokenSource]
    TOKEN_SOURCE_TARGET_ONLY: _ClassVar[TokenSource]

class FinishReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FINISH_REASON_UNSPECIFIED: _ClassVar[FinishReason]
    FINISH_REASON_STOP: _ClassVar[FinishReason]
    FINISH_REASON_LENGTH: _ClassVar[FinishReason]

class VerificationMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    VERIFICATION_MODE_UNSPECIFIED: _ClassVar[VerificationMode]
    VERIFICATION_MODE_AGREEMENT: _ClassVar[VerificationMode]
    VERIFICATION_MODE_REJECTION: _ClassVar[VerificationMode]
TOKEN_SOURCE_UNSPECIFIED: TokenSource
TOKEN_SOURCE_ACCEPTED: TokenSource
TOKEN_SOURCE_CORRECTED: TokenSource
TOKEN_SOURCE_BONUS: TokenSource
TOKEN_SOURCE_TARGET_ONLY: TokenSource
FINISH_REASON_UNSPECIFIED: FinishReason
FINISH_REASON_STOP: FinishReason
FINISH_REASON_LENGTH: FinishReason
VERIFICATION_MODE_UNSPECIFIED: VerificationMode
VERIFICATION_MODE_AGREEMENT: VerificationMode
VERIFICATION_MODE_REJECTION: VerificationMode

class SamplingOptions(_message.Message):
    __slots__ = ("temperature", "top_k", "top_p", "min_p", "seed", "max_tokens", "stop", "stop_token_ids", "ignore_eos", "verification_mode", "repetition_penalty", "presence_penalty", "frequency_penalty", "logit_bias", "min_tokens", "bad_words", "logprobs", "prompt_logprobs", "grammar", "relaxed_acceptance", "skip_special_tokens", "include_stop_str_in_output")
    class LogitBiasEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    TEMPERATURE_FIELD_NUMBER: _ClassVar[int]
    TOP_K_FIELD_NUMBER: _ClassVar[int]
    TOP_P_FIELD_NUMBER: _ClassVar[int]
    MIN_P_FIELD_NUMBER: _ClassVar[int]
    SEED_FIELD_NUMBER: _ClassVar[int]
    MAX_TOKENS_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    STOP_TOKEN_IDS_FIELD_NUMBER: _ClassVar[int]
    IGNORE_EOS_FIELD_NUMBER: _ClassVar[int]
    VERIFICATION_MODE_FIELD_NUMBER: _ClassVar[int]
    REPETITION_PENALTY_FIELD_NUMBER: _ClassVar[int]
    PRESENCE_PENALTY_FIELD_NUMBER: _ClassVar[int]
    FREQUENCY_PENALTY_FIELD_NUMBER: _ClassVar[int]
    LOGIT_BIAS_FIELD_NUMBER: _ClassVar[int]
    MIN_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BAD_WORDS_FIELD_NUMBER: _ClassVar[int]
    LOGPROBS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_LOGPROBS_FIELD_NUMBER: _ClassVar[int]
    GRAMMAR_FIELD_NUMBER: _ClassVar[int]
    RELAXED_ACCEPTANCE_FIELD_NUMBER: _ClassVar[int]
    SKIP_SPECIAL_TOKENS_FIELD_NUMBER: _ClassVar[int]
    INCLUDE_STOP_STR_IN_OUTPUT_FIELD_NUMBER: _ClassVar[int]
    temperature: float
    top_k: int
    top_p: float
    min_p: float
    seed: int
    max_tokens: int
    stop: _containers.RepeatedScalarFieldContainer[str]
    stop_token_ids: _containers.RepeatedScalarFieldContainer[int]
    ignore_eos: bool
    verification_mode: VerificationMode
    repetition_penalty: float
    presence_penalty: float
    frequency_penalty: float
    logit_bias: _containers.ScalarMap[int, float]
    min_tokens: int
    bad_words: _containers.RepeatedCompositeFieldContainer[TokenSequence]
    logprobs: int
    prompt_logprobs: int
    grammar: Grammar
    relaxed_acceptance: float
    skip_special_tokens: bool
    include_stop_str_in_output: bool
    def __init__(self, temperature: _Optional[float] = ..., top_k: _Optional[int] = ..., top_p: _Optional[float] = ..., min_p: _Optional[float] = ..., seed: _Optional[int] = ..., max_tokens: _Optional[int] = ..., stop: _Optional[_Iterable[str]] = ..., stop_token_ids: _Optional[_Iterable[int]] = ..., ignore_eos: _Optional[bool] = ..., verification_mode: _Optional[_Union[VerificationMode, str]] = ..., repetition_penalty: _Optional[float] = ..., presence_penalty: _Optional[float] = ..., frequency_penalty: _Optional[float] = ..., logit_bias: _Optional[_Mapping[int, float]] = ..., min_tokens: _Optional[int] = ..., bad_words: _Optional[_Iterable[_Union[TokenSequence, _Mapping]]] = ..., logprobs: _Optional[int] = ..., prompt_logprobs: _Optional[int] = ..., grammar: _Optional[_Union[Grammar, _Mapping]] = ..., relaxed_acceptance: _Optional[float] = ..., skip_special_tokens: _Optional[bool] = ..., include_stop_str_in_output: _Optional[bool] = ...) -> None: ...

class TokenSequence(_message.Message):
    __slots__ = ("ids",)
    IDS_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ids: _Optional[_Iterable[int]] = ...) -> None: ...

class Grammar(_message.Message):
    __slots__ = ("json_schema", "regex", "lark", "prefix")
    JSON_SCHEMA_FIELD_NUMBER: _ClassVar[int]
    REGEX_FIELD_NUMBER: _ClassVar[int]
    LARK_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    json_schema: str
    regex: str
    lark: str
    prefix: str
    def __init__(self, json_schema: _Optional[str] = ..., regex: _Optional[str] = ..., lark: _Optional[str] = ..., prefix: _Optional[str] = ...) -> None: ...

class TokenLogprobs(_message.Message):
    __slots__ = ("logprob", "rank", "top_ids", "top_logprobs")
    LOGPROB_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    TOP_IDS_FIELD_NUMBER: _ClassVar[int]
    TOP_LOGPROBS_FIELD_NUMBER: _ClassVar[int]
    logprob: float
    rank: int
    top_ids: _containers.RepeatedScalarFieldContainer[int]
    top_logprobs: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, logprob: _Optional[float] = ..., rank: _Optional[int] = ..., top_ids: _Optional[_Iterable[int]] = ..., top_logprobs: _Optional[_Iterable[float]] = ...) -> None: ...

class SparseDistribution(_message.Message):
    __slots__ = ("ids", "probabilities")
    IDS_FIELD_NUMBER: _ClassVar[int]
    PROBABILITIES_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[int]
    probabilities: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, ids: _Optional[_Iterable[int]] = ..., probabilities: _Optional[_Iterable[float]] = ...) -> None: ...

class Finish(_message.Message):
    __slots__ = ("reason", "stop_token_id", "stop_string")
    REASON_FIELD_NUMBER: _ClassVar[int]
    STOP_TOKEN_ID_FIELD_NUMBER: _ClassVar[int]
    STOP_STRING_FIELD_NUMBER: _ClassVar[int]
    reason: FinishReason
    stop_token_id: int
    stop_string: str
    def __init__(self, reason: _Optional[_Union[FinishReason, str]] = ..., stop_token_id: _Optional[int] = ..., stop_string: _Optional[str] = ...) -> None: ...

class TraceContext(_message.Message):
    __slots__ = ("traceparent", "tracestate")
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    TRACESTATE_FIELD_NUMBER: _ClassVar[int]
    traceparent: str
    tracestate: str
    def __init__(self, traceparent: _Optional[str] = ..., tracestate: _Optional[str] = ...) -> None: ...

class Fence(_message.Message):
    __slots__ = ("session_id", "incarnation", "lease_epoch", "round_id", "base_len", "prefix_digest")
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_ID_FIELD_NUMBER: _ClassVar[int]
    BASE_LEN_FIELD_NUMBER: _ClassVar[int]
    PREFIX_DIGEST_FIELD_NUMBER: _ClassVar[int]
    session_id: str
    incarnation: str
    lease_epoch: int
    round_id: int
    base_len: int
    prefix_digest: bytes
    def __init__(self, session_id: _Optional[str] = ..., incarnation: _Optional[str] = ..., lease_epoch: _Optional[int] = ..., round_id: _Optional[int] = ..., base_len: _Optional[int] = ..., prefix_digest: _Optional[bytes] = ...) -> None: ...

class Resync(_message.Message):
    __slots__ = ("reason", "known_len")
    class Reason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        REASON_UNSPECIFIED: _ClassVar[Resync.Reason]
        REASON_UNKNOWN_SESSION: _ClassVar[Resync.Reason]
        REASON_STALE_LEASE: _ClassVar[Resync.Reason]
        REASON_OTHER_INCARNATION: _ClassVar[Resync.Reason]
        REASON_PREFIX_MISMATCH: _ClassVar[Resync.Reason]
        REASON_OLD_ROUND: _ClassVar[Resync.Reason]
        REASON_DEAD_END: _ClassVar[Resync.Reason]
        REASON_FAILED: _ClassVar[Resync.Reason]
    REASON_UNSPECIFIED: Resync.Reason
    REASON_UNKNOWN_SESSION: Resync.Reason
    REASON_STALE_LEASE: Resync.Reason
    REASON_OTHER_INCARNATION: Resync.Reason
    REASON_PREFIX_MISMATCH: Resync.Reason
    REASON_OLD_ROUND: Resync.Reason
    REASON_DEAD_END: Resync.Reason
    REASON_FAILED: Resync.Reason
    REASON_FIELD_NUMBER: _ClassVar[int]
    KNOWN_LEN_FIELD_NUMBER: _ClassVar[int]
    reason: Resync.Reason
    known_len: int
    def __init__(self, reason: _Optional[_Union[Resync.Reason, str]] = ..., known_len: _Optional[int] = ...) -> None: ...

class SessionOpen(_message.Message):
    __slots__ = ("session_id", "lease_epoch", "router_id", "tokens", "prompt_len", "sampling", "choice", "tenant", "request_id", "drafter", "numerics_class", "trace", "without_continuations", "tokenizer_fingerprint", "prediction", "defer_prefill", "more", "cache_salt", "prediction_variants", "rewritten_prompt", "has_fixed_k", "images", "history_owner", "answer_stops")
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROUTER_ID_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_LEN_FIELD_NUMBER: _ClassVar[int]
    SAMPLING_FIELD_NUMBER: _ClassVar[int]
    CHOICE_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    DRAFTER_FIELD_NUMBER: _ClassVar[int]
    NUMERICS_CLASS_FIELD_NUMBER: _ClassVar[int]
    TRACE_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_CONTINUATIONS_FIELD_NUMBER: _ClassVar[int]
    TOKENIZER_FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    PREDICTION_FIELD_NUMBER: _ClassVar[int]
    DEFER_PREFILL_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    CACHE_SALT_FIELD_NUMBER: _ClassVar[int]
    PREDICTION_VARIANTS_FIELD_NUMBER: _ClassVar[int]
    REWRITTEN_PROMPT_FIELD_NUMBER: _ClassVar[int]
    HAS_FIXED_K_FIELD_NUMBER: _ClassVar[int]
    IMAGES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_OWNER_FIELD_NUMBER: _ClassVar[int]
    ANSWER_STOPS_FIELD_NUMBER: _ClassVar[int]
    session_id: str
    lease_epoch: int
    router_id: str
    tokens: _containers.RepeatedScalarFieldContainer[int]
    prompt_len: int
    sampling: SamplingOptions
    choice: int
    tenant: str
    request_id: str
    drafter: str
    numerics_class: str
    trace: TraceContext
    without_continuations: bool
    tokenizer_fingerprint: str
    prediction: _containers.RepeatedScalarFieldContainer[int]
    defer_prefill: bool
    more: _containers.RepeatedCompositeFieldContainer[SessionOpen]
    cache_salt: str
    prediction_variants: _containers.RepeatedScalarFieldContainer[int]
    rewritten_prompt: _containers.RepeatedScalarFieldContainer[int]
    has_fixed_k: bool
    images: _containers.RepeatedCompositeFieldContainer[ImageSpan]
    history_owner: str
    answer_stops: AnswerStops
    def __init__(self, session_id: _Optional[str] = ..., lease_epoch: _Optional[int] = ..., router_id: _Optional[str] = ..., tokens: _Optional[_Iterable[int]] = ..., prompt_len: _Optional[int] = ..., sampling: _Optional[_Union[SamplingOptions, _Mapping]] = ..., choice: _Optional[int] = ..., tenant: _Optional[str] = ..., request_id: _Optional[str] = ..., drafter: _Optional[str] = ..., numerics_class: _Optional[str] = ..., trace: _Optional[_Union[TraceContext, _Mapping]] = ..., without_continuations: _Optional[bool] = ..., tokenizer_fingerprint: _Optional[str] = ..., prediction: _Optional[_Iterable[int]] = ..., defer_prefill: _Optional[bool] = ..., more: _Optional[_Iterable[_Union[SessionOpen, _Mapping]]] = ..., cache_salt: _Optional[str] = ..., prediction_variants: _Optional[_Iterable[int]] = ..., rewritten_prompt: _Optional[_Iterable[int]] = ..., has_fixed_k: _Optional[bool] = ..., images: _Optional[_Iterable[_Union[ImageSpan, _Mapping]]] = ..., history_owner: _Optional[str] = ..., answer_stops: _Optional[_Union[AnswerStops, _Mapping]] = ...) -> None: ...

class AnswerStops(_message.Message):
    __slots__ = ("stop", "reasoning_format", "start", "end", "token_ids", "block")
    class TokenIdsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    STOP_FIELD_NUMBER: _ClassVar[int]
    REASONING_FORMAT_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    TOKEN_IDS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    stop: _containers.RepeatedScalarFieldContainer[str]
    reasoning_format: str
    start: str
    end: str
    token_ids: _containers.ScalarMap[str, int]
    block: str
    def __init__(self, stop: _Optional[_Iterable[str]] = ..., reasoning_format: _Optional[str] = ..., start: _Optional[str] = ..., end: _Optional[str] = ..., token_ids: _Optional[_Mapping[str, int]] = ..., block: _Optional[str] = ...) -> None: ...

class ImageSpan(_message.Message):
    __slots__ = ("digest", "start", "end")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    digest: bytes
    start: int
    end: int
    def __init__(self, digest: _Optional[bytes] = ..., start: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class OpenResponse(_message.Message):
    __slots__ = ("incarnation", "model_id", "takes_more", "more")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    TAKES_MORE_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    incarnation: str
    model_id: str
    takes_more: bool
    more: _containers.RepeatedCompositeFieldContainer[OpenResponse]
    def __init__(self, incarnation: _Optional[str] = ..., model_id: _Optional[str] = ..., takes_more: _Optional[bool] = ..., more: _Optional[_Iterable[_Union[OpenResponse, _Mapping]]] = ...) -> None: ...

class ReleaseRequest(_message.Message):
    __slots__ = ("session_id", "lease_epoch", "appended", "append_from", "more")
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    APPENDED_FIELD_NUMBER: _ClassVar[int]
    APPEND_FROM_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    session_id: str
    lease_epoch: int
    appended: _containers.RepeatedScalarFieldContainer[int]
    append_from: int
    more: _containers.RepeatedCompositeFieldContainer[ReleaseRequest]
    def __init__(self, session_id: _Optional[str] = ..., lease_epoch: _Optional[int] = ..., appended: _Optional[_Iterable[int]] = ..., append_from: _Optional[int] = ..., more: _Optional[_Iterable[_Union[ReleaseRequest, _Mapping]]] = ...) -> None: ...

class ReleaseResponse(_message.Message):
    __slots__ = ("released", "takes_more")
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    TAKES_MORE_FIELD_NUMBER: _ClassVar[int]
    released: bool
    takes_more: bool
    def __init__(self, released: _Optional[bool] = ..., takes_more: _Optional[bool] = ...) -> None: ...

class DrainRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DrainResponse(_message.Message):
    __slots__ = ("sessions",)
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    sessions: int
    def __init__(self, sessions: _Optional[int] = ...) -> None: ...

class DescribeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ModelDescription(_message.Message):
    __slots__ = ("model_id", "fingerprint", "numerics_class", "numerics", "vocab_size", "context_length", "tokenizer_fingerprint", "eos_token_ids", "vocabulary")
    class NumericsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    NUMERICS_CLASS_FIELD_NUMBER: _ClassVar[int]
    NUMERICS_FIELD_NUMBER: _ClassVar[int]
    VOCAB_SIZE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_LENGTH_FIELD_NUMBER: _ClassVar[int]
    TOKENIZER_FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    EOS_TOKEN_IDS_FIELD_NUMBER: _ClassVar[int]
    VOCABULARY_FIELD_NUMBER: _ClassVar[int]
    model_id: str
    fingerprint: str
    numerics_class: str
    numerics: _containers.ScalarMap[str, str]
    vocab_size: int
    context_length: int
    tokenizer_fingerprint: str
    eos_token_ids: _containers.RepeatedScalarFieldContainer[int]
    vocabulary: VocabularyDigest
    def __init__(self, model_id: _Optional[str] = ..., fingerprint: _Optional[str] = ..., numerics_class: _Optional[str] = ..., numerics: _Optional[_Mapping[str, str]] = ..., vocab_size: _Optional[int] = ..., context_length: _Optional[int] = ..., tokenizer_fingerprint: _Optional[str] = ..., eos_token_ids: _Optional[_Iterable[int]] = ..., vocabulary: _Optional[_Union[VocabularyDigest, _Mapping]] = ...) -> None: ...

class VocabularyDigest(_message.Message):
    __slots__ = ("size", "prefix_hashes")
    SIZE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_HASHES_FIELD_NUMBER: _ClassVar[int]
    size: int
    prefix_hashes: bytes
    def __init__(self, size: _Optional[int] = ..., prefix_hashes: _Optional[bytes] = ...) -> None: ...

class CostPoint(_message.Message):
    __slots__ = ("tokens", "seconds")
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    tokens: int
    seconds: float
    def __init__(self, tokens: _Optional[int] = ..., seconds: _Optional[float] = ...) -> None: ...

class WorkerLimits(_message.Message):
    __slots__ = ("max_sessions", "max_queue", "max_draft_tokens", "kv_tokens", "max_message_bytes")
    MAX_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    MAX_QUEUE_FIELD_NUMBER: _ClassVar[int]
    MAX_DRAFT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    KV_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    max_sessions: int
    max_queue: int
    max_draft_tokens: int
    kv_tokens: int
    max_message_bytes: int
    def __init__(self, max_sessions: _Optional[int] = ..., max_queue: _Optional[int] = ..., max_draft_tokens: _Optional[int] = ..., kv_tokens: _Optional[int] = ..., max_message_bytes: _Optional[int] = ...) -> None: ...

class ComputeResources(_message.Message):
    __slots__ = ("host", "cpus", "threads", "gpus")
    HOST_FIELD_NUMBER: _ClassVar[int]
    CPUS_FIELD_NUMBER: _ClassVar[int]
    THREADS_FIELD_NUMBER: _ClassVar[int]
    GPUS_FIELD_NUMBER: _ClassVar[int]
    host: str
    cpus: _containers.RepeatedScalarFieldContainer[int]
    threads: int
    gpus: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, host: _Optional[str] = ..., cpus: _Optional[_Iterable[int]] = ..., threads: _Optional[int] = ..., gpus: _Optional[_Iterable[str]] = ...) -> None: ...

class Timing(_message.Message):
    __slots__ = ("queue_us", "step_us", "residence_us", "cache_load_us", "image_us")
    QUEUE_US_FIELD_NUMBER: _ClassVar[int]
    STEP_US_FIELD_NUMBER: _ClassVar[int]
    RESIDENCE_US_FIELD_NUMBER: _ClassVar[int]
    CACHE_LOAD_US_FIELD_NUMBER: _ClassVar[int]
    IMAGE_US_FIELD_NUMBER: _ClassVar[int]
    queue_us: int
    step_us: int
    residence_us: int
    cache_load_us: int
    image_us: int
    def __init__(self, queue_us: _Optional[int] = ..., step_us: _Optional[int] = ..., residence_us: _Optional[int] = ..., cache_load_us: _Optional[int] = ..., image_us: _Optional[int] = ...) -> None: ...

class FileChunk(_message.Message):
    __slots__ = ("name", "data", "last")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    name: str
    data: bytes
    last: bool
    def __init__(self, name: _Optional[str] = ..., data: _Optional[bytes] = ..., last: _Optional[bool] = ...) -> None: ...

class Proposer(_message.Message):
    __slots__ = ("drafter", "model_id")
    DRAFTER_FIELD_NUMBER: _ClassVar[int]
    MODEL_ID_FIELD_NUMBER: _ClassVar[int]
    drafter: str
    model_id: str
    def __init__(self, drafter: _Optional[str] = ..., model_id: _Optional[str] = ...) -> None: ...

class TreeColumns(_message.Message):
    __slots__ = ("session_ids", "lease_epochs", "ids", "positions", "proposer_indices", "max_draft_tokens", "tokens", "confidences", "row_costs", "proposers", "draft_step_us", "echo_us")
    SESSION_IDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_INDICES_FIELD_NUMBER: _ClassVar[int]
    MAX_DRAFT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    CONFIDENCES_FIELD_NUMBER: _ClassVar[int]
    ROW_COSTS_FIELD_NUMBER: _ClassVar[int]
    PROPOSERS_FIELD_NUMBER: _ClassVar[int]
    DRAFT_STEP_US_FIELD_NUMBER: _ClassVar[int]
    ECHO_US_FIELD_NUMBER: _ClassVar[int]
    session_ids: _containers.RepeatedScalarFieldContainer[str]
    lease_epochs: _containers.RepeatedScalarFieldContainer[int]
    ids: _containers.RepeatedScalarFieldContainer[int]
    positions: _containers.RepeatedScalarFieldContainer[int]
    proposer_indices: _containers.RepeatedScalarFieldContainer[int]
    max_draft_tokens: _containers.RepeatedScalarFieldContainer[int]
    tokens: _containers.RepeatedScalarFieldContainer[bytes]
    confidences: _containers.RepeatedScalarFieldContainer[bytes]
    row_costs: _containers.RepeatedScalarFieldContainer[bytes]
    proposers: _containers.RepeatedCompositeFieldContainer[Proposer]
    draft_step_us: int
    echo_us: int
    def __init__(self, session_ids: _Optional[_Iterable[str]] = ..., lease_epochs: _Optional[_Iterable[int]] = ..., ids: _Optional[_Iterable[int]] = ..., positions: _Optional[_Iterable[int]] = ..., proposer_indices: _Optional[_Iterable[int]] = ..., max_draft_tokens: _Optional[_Iterable[int]] = ..., tokens: _Optional[_Iterable[bytes]] = ..., confidences: _Optional[_Iterable[bytes]] = ..., row_costs: _Optional[_Iterable[bytes]] = ..., proposers: _Optional[_Iterable[_Union[Proposer, _Mapping]]] = ..., draft_step_us: _Optional[int] = ..., echo_us: _Optional[int] = ...) -> None: ...

class FenceColumns(_message.Message):
    __slots__ = ("session_ids", "lease_epochs", "round_ids", "base_lens", "prefix_digests")
    SESSION_IDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    ROUND_IDS_FIELD_NUMBER: _ClassVar[int]
    BASE_LENS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    session_ids: _containers.RepeatedScalarFieldContainer[str]
    lease_epochs: _containers.RepeatedScalarFieldContainer[int]
    round_ids: _containers.RepeatedScalarFieldContainer[int]
    base_lens: _containers.RepeatedScalarFieldContainer[int]
    prefix_digests: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, session_ids: _Optional[_Iterable[str]] = ..., lease_epochs: _Optional[_Iterable[int]] = ..., round_ids: _Optional[_Iterable[int]] = ..., base_lens: _Optional[_Iterable[int]] = ..., prefix_digests: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ProposalColumns(_message.Message):
    __slots__ = ("token_counts", "tokens", "confidence_counts", "confidences", "proposer_indices", "proposers")
    TOKEN_COUNTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    CONFIDENCE_COUNTS_FIELD_NUMBER: _ClassVar[int]
    CONFIDENCES_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_INDICES_FIELD_NUMBER: _ClassVar[int]
    PROPOSERS_FIELD_NUMBER: _ClassVar[int]
    token_counts: _containers.RepeatedScalarFieldContainer[int]
    tokens: _containers.RepeatedScalarFieldContainer[int]
    confidence_counts: _containers.RepeatedScalarFieldContainer[int]
    confidences: _containers.RepeatedScalarFieldContainer[float]
    proposer_indices: _containers.RepeatedScalarFieldContainer[int]
    proposers: _containers.RepeatedCompositeFieldContainer[Proposer]
    def __init__(self, token_counts: _Optional[_Iterable[int]] = ..., tokens: _Optional[_Iterable[int]] = ..., confidence_counts: _Optional[_Iterable[int]] = ..., confidences: _Optional[_Iterable[float]] = ..., proposer_indices: _Optional[_Iterable[int]] = ..., proposers: _Optional[_Iterable[_Union[Proposer, _Mapping]]] = ...) -> None: ...

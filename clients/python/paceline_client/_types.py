"""The SDK's immutable response types."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum


class TokenSource(Enum):
    """How a committed token was produced. Every token has exactly one source."""

    ACCEPTED = "accepted"
    """A draft token that the target accepted."""
    CORRECTED = "corrected"
    """The target's replacement for the first rejected draft token."""
    BONUS = "bonus"
    """The target's extra token after a fully accepted draft."""
    TARGET_ONLY = "target_only"
    """A token from a round without a draft."""
    UNKNOWN = "unknown"
    """A source that was added by a newer server."""


class FinishReason(Enum):
    """The reason that generation ended."""

    STOP = "stop"
    """An end-of-sequence token, a stop token or a stop string."""
    LENGTH = "length"
    """``max_tokens`` or the model's context length was reached."""
    UNKNOWN = "unknown"
    """A reason that was added by a newer server."""


@dataclass(frozen=True, slots=True)
class TokenLogprobs:
    """The target's log probabilities at one position, before temperature and other sampling options are applied."""

    logprob: float
    """The log probability of the token at this position."""
    rank: int
    """The token's rank by probability, starting at 1."""
    top_ids: tuple[int, ...] = ()
    """The requested number of top tokens, most likely first."""
    top_logprobs: tuple[float, ...] = ()
    """The log probabilities of ``top_ids``."""


@dataclass(frozen=True, slots=True)
class Token:
    """A committed token and its provenance."""

    id: int
    """The id in the target's vocabulary."""
    index: int
    """The position in the output, starting at 0."""
    source: TokenSource
    proposer_model_id: str | None
    """The model that drafted the token, or None unless ``source`` is ACCEPTED."""
    verifier_model_id: str
    """The target model that committed the token."""
    round_id: int
    """The round that committed the token. Round ids increase within a lease."""
    drafter: str
    """That round's drafter, or empty if nothing was drafted."""
    logprobs: TokenLogprobs | None = None
    """Set only if ``logprobs`` was requested."""
    text: str = field(default="", compare=False)
    """The text that the token completes. It is empty within a character, and for a token that the output omits, such
    as the end of sequence. Joined, the texts are the response's text, followed by any stop string and the rest of its
    last token."""


@dataclass(frozen=True, slots=True)
class ToolCallDelta:
    """A fragment of a tool call. Run a call only once the complete response lists it."""

    index: int
    """The call's position among those of the message."""
    id: str = ""
    """Set only in the first fragment, as is ``name``."""
    name: str = ""
    arguments: str = ""
    """The next characters of the arguments."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """The output of one round."""

    index: int
    """The output position of the first token."""
    tokens: tuple[Token, ...]
    text: str
    """The newly finalised text. It may be empty while a character or a possible stop string is incomplete."""
    round_id: int
    """Round ids increase within a lease."""
    drafter: str
    """The round's drafter, or empty if nothing was drafted."""
    drafted: int
    """The number of draft tokens proposed."""
    verified: int
    """The number of draft tokens sent for verification."""
    accepted: int
    """The number of draft tokens accepted."""
    lossy: bool = False
    """Whether ``relaxed_acceptance`` accepted a token that the target would not have generated."""
    unaudited: bool = False
    """Whether the router sent tokens before they were written to its audit log."""
    prompt_logprobs: tuple[TokenLogprobs, ...] = ()
    """If requested, the first chunk has an entry for every prompt token except the first."""
    confidence: tuple[float, ...] = ()
    """The drafter's estimated acceptance probability for each draft token, given that the earlier ones are accepted.
    It is empty if the drafter gives no estimates."""
    reasoning: str = ""
    """In a ``chat_stream``: the next characters of the reasoning."""
    content: str = ""
    """In a ``chat_stream``: the next characters of the answer, which unlike ``text`` has no reasoning or calls."""
    tool_calls: tuple[ToolCallDelta, ...] = ()
    """In a ``chat_stream``: fragments of tool calls."""


@dataclass(frozen=True, slots=True)
class Started:
    """Request metadata, sent once the request has been assigned to a verifier."""

    request_id: str
    """Identifies the request in traces and the audit log."""
    session_id: str
    """Identifies the sequence on its verifier."""
    model: str
    """The target model."""
    fingerprint: str
    """The SHA-256 of the target's weights and configuration."""
    numerics_class: str
    """A hash of everything that determines the target's logits bitwise."""
    prompt_token_ids: tuple[int, ...]
    """The tokenised prompt, after any chat template."""
    seed: int
    """The sampling seed. The server draws one if the request has none."""
    lease_epoch: int
    """Increases each time the session is opened on a worker."""
    route: Route | None = None
    """How the model was chosen, if the request named a route."""
    traceparent: str = ""
    """The W3C trace context of the request's span, or empty if the request is not traced."""

    @property
    def trace_id(self) -> str:
        """The id of the request's trace, as 32 hexadecimal digits, or empty if the request is not traced."""
        return self.traceparent[3:35]


@dataclass(frozen=True, slots=True)
class Route:
    """How a route chose a request's model."""

    alias: str
    version: str
    """The version of the routes file, with a hash of its content."""
    rule: str = ""
    """The rule that matched, if any."""
    failed: tuple[tuple[str, str], ...] = ()
    """Pairs of (model, reason) for the models that failed before their first token. If there are any, a fallback
    answered. A reason is "unavailable", "overloaded" or "first_token_timeout"."""


@dataclass(frozen=True, slots=True)
class Finish:
    """The finish reason and what triggered it."""

    reason: FinishReason
    stop_token_id: int | None = None
    """The stop token that ended generation, if any."""
    stop_string: str | None = None
    """The stop string that ended generation, if any. It is not included in the text."""


@dataclass(frozen=True, slots=True)
class Usage:
    """Token counts for the whole request, across resumes."""

    prompt_tokens: int
    completion_tokens: int
    cached_tokens: int = 0
    """The prompt tokens that were served from your prefix cache."""
    reasoning_tokens: int = 0
    """In a chat: the completion tokens that were reasoning."""
    accepted_prediction_tokens: int = 0
    """The tokens of the request's ``prediction`` that appeared in the completion."""
    rejected_prediction_tokens: int = 0
    """Its other tokens. They are not billed, and not part of ``completion_tokens``."""


@dataclass(frozen=True, slots=True)
class SpeculationMetrics:
    """Speculative decoding metrics for one request.

    After a resume, the counts cover all streams. The times and ``missed_drafts`` cover only the last stream, because
    a failed router never reports its totals.
    """

    rounds: int = 0
    verify_rounds: int = 0
    """The number of rounds that verified at least one draft token."""
    drafted_tokens: int = 0
    verified_tokens: int = 0
    accepted_tokens: int = 0
    corrected_tokens: int = 0
    bonus_tokens: int = 0
    target_only_tokens: int = 0
    per_round_verified: tuple[int, ...] = ()
    """The number of draft tokens verified in each verify round."""
    per_round_accepted: tuple[int, ...] = ()
    """The number of draft tokens accepted in each verify round."""
    missed_drafts: int = 0
    """The number of draft responses that arrived late or never."""
    draft_wait_us: int = 0
    """The time spent waiting for draft workers."""
    verify_wait_us: int = 0
    """The time spent waiting for the verifier."""
    router_us: int = 0
    """The router's own processing time, excluding waits."""
    network_us: int = 0
    """The round-trip time minus the time spent inside workers."""
    queue_us: int = 0
    """The time spent waiting for a budget, a concurrency slot and the first step on a verifier."""

    @property
    def acceptance_rate(self) -> float | None:
        """The fraction of verified draft tokens that were accepted, or None if none were verified."""
        return self.accepted_tokens / self.verified_tokens if self.verified_tokens else None

    @property
    def accepted_length(self) -> float | None:
        """The mean tokens per verify round (τ), including the corrected or bonus token. None without verify rounds."""
        committed = self.accepted_tokens + self.corrected_tokens + self.bonus_tokens
        return committed / self.verify_rounds if self.verify_rounds else None

    @property
    def committed_per_round(self) -> float | None:
        """The mean tokens per target step over all rounds, or None if there were no rounds."""
        committed = self.accepted_tokens + self.corrected_tokens + self.bonus_tokens + self.target_only_tokens
        return committed / self.rounds if self.rounds else None


@dataclass(frozen=True, slots=True)
class Partial:
    """The part of a response that has been received."""

    text: str = ""
    tokens: tuple[Token, ...] = ()
    started: Started | None = None
    """None if the response has not started."""
    unaudited: bool = False
    """Whether a router sent tokens before they were written to its audit log."""

    @property
    def token_ids(self) -> tuple[int, ...]:
        return tuple(token.id for token in self.tokens)

    @property
    def trace_id(self) -> str:
        """See ``Started.trace_id``. It is empty if the response has not started."""
        return self.started.trace_id if self.started else ""


@dataclass(frozen=True, slots=True)
class Generation:
    """A complete response."""

    text: str
    tokens: tuple[Token, ...]
    started: Started
    finish: Finish
    usage: Usage
    speculation: SpeculationMetrics
    resumes: int = 0
    """The number of times the request was resumed after its stream broke."""
    stall_s: float = 0.0
    """The total seconds between each stream failure and the next token."""
    class_changed: bool = False
    """Whether the request moved to a different numerics class, where near-ties may resolve differently."""
    prompt_logprobs: tuple[TokenLogprobs, ...] = ()
    """If requested, one entry for every prompt token except the first."""
    lossy: bool = False
    """Whether ``relaxed_acceptance`` changed a token."""
    unaudited: bool = False
    """Whether a router sent tokens before they were written to its audit log."""

    @property
    def token_ids(self) -> tuple[int, ...]:
        return tuple(token.id for token in self.tokens)

    @property
    def trace_id(self) -> str:
        """See ``Started.trace_id``."""
        return self.started.trace_id


@dataclass(frozen=True, slots=True)
class Model:
    """A served model."""

    id: str
    fingerprint: str
    """The SHA-256 of the weights and configuration."""
    numerics_class: str
    """A hash of everything that determines the model's logits bitwise."""
    context_length: int
    """The maximum number of prompt and output tokens combined."""
    drafters: tuple[str, ...]
    """The names accepted by ``Speculation(drafter=...)``."""
    verifiers: int
    """The number of available verifiers."""
    drafts: int
    """The number of available draft workers."""
    cost_curve: tuple[tuple[int, float], ...] = ()
    """Pairs of (tokens in a target step, seconds for that step), measured at start-up."""
    engines: tuple[str, ...] = ("native",)
    """The engines of the model's verifiers: "native", "vllm" or both."""
    identical_text: bool = True
    """Whether the text is identical with and without speculation. If not, speculation is lossless up to rounding: the
    batch's shape can change the last bits of a logit, and so decide a near-tie between two tokens."""
    unsupported_options: tuple[str, ...] = ()
    """The request options that no verifier of the model supports."""
    routes_to: tuple[str, ...] = ()
    """If this is a route's alias, the models that can serve it. The other fields describe the first one that is up."""
    is_default_route: bool = False
    """Whether this is the route that serves requests that name no model."""
    takes_images: bool = False
    """Whether messages may have images."""

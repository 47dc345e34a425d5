"""The nouns between the ingress (gRPC, HTTP) and the router: a request, and the events of its answer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from paceline.nouns.messages import NO_TRACE, Finish, RoundStats, Trace, Verdict
from paceline.nouns.often import noun
from paceline.nouns.params import Grammar, SamplingParams, SpeculationParams, VerificationMode

ContentPolicy = Literal["text", "ids", "hashes"]
DOMAIN, PROMPT_VERSION = "paceline.domain", "paceline.prompt_version"  # keys of baggage

Text = str | tuple[str, ...]  # as it is, or in parts


@dataclass(frozen=True, slots=True)
class ToolCall:
    """A call of a tool, as a model wrote it: its arguments should be a JSON object, and may be anything."""

    call_id: str
    name: str
    arguments: str


@dataclass(frozen=True, slots=True)
class ToolCalls:
    """What an assistant said that called tools."""

    text: Text
    calls: tuple[ToolCall, ...]


@dataclass(frozen=True, slots=True)
class ToolResult:
    """What a tool answered."""

    text: Text
    call_id: str
    name: str = ""


Content = Text | ToolCalls | ToolResult  # of a chat message


@dataclass(frozen=True, slots=True)
class Toolbox:
    """What a chat says of tools beside its messages."""

    functions: str  # a JSON list of those on offer, as transformers shows them to templates
    form: str  # how the model is to write calls: a name of ``text.tools.formats.FORMATS``


SEED_BITS = 53  # what a JSON number holds exactly, so that a reported seed can be sent back by anybody
MAX_CHOICES = 128  # answers to one request
BAD_WORD_FORMS = 2  # token sequences a word becomes: with and without a space before it


@dataclass(frozen=True, slots=True)
class SamplingRequest:
    """Sampling options as a caller gave them; None leaves a value to the server."""

    temperature: float | None = None
    top_k: int | None = None
    top_p: float | None = None
    min_p: float | None = None
    seed: int | None = None
    max_tokens: int | None = None
    stop: tuple[str, ...] = ()
    stop_token_ids: tuple[int, ...] = ()
    ignore_eos: bool | None = None
    verification_mode: VerificationMode | None = None
    repetition_penalty: float | None = None
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    logit_bias: tuple[tuple[int, float], ...] = ()
    min_tokens: int | None = None
    bad_words: tuple[tuple[int, ...], ...] = ()
    bad_texts: tuple[str, ...] = ()  # bad words that are yet to be tokenized
    logprobs: int | None = None
    prompt_logprobs: int | None = None
    grammar: Grammar | None = None
    relaxed_acceptance: float | None = None


@dataclass(frozen=True, slots=True)
class Resume:
    """Where a lost answer stood."""

    prompt_tokens: tuple[int, ...]
    committed: tuple[int, ...]
    seed: int
    numerics_class: str
    lease_epoch: int
    session_id: str


@dataclass(frozen=True, slots=True)
class Quota:
    """A tenant's part in each router; None is as much as there is."""

    weight: int = 1  # of its work, beside the weights of all others that want something
    max_sessions: int | None = None  # answers under way at once
    max_waiting: int | None = None  # requests waiting to be admitted


@dataclass(frozen=True, slots=True)
class Request:
    """One answer wanted. Exactly one of text, messages and tokens is set."""

    request_id: str = ""
    model: str = ""
    text: str | None = None
    messages: tuple[tuple[str, Content], ...] | None = None  # (role, content)
    tools: Toolbox | None = None  # beside messages, if tools are on offer or were called
    template_kwargs: str = ""  # a JSON object of what else the chat template is to know
    tokens: tuple[int, ...] | None = None
    sampling: SamplingRequest = SamplingRequest()
    speculation: SpeculationParams = field(default_factory=SpeculationParams)
    choice: int = 0  # which of several answers to the same request and seed
    resume: Resume | None = None
    tenant: str = ""
    quota: Quota = Quota()  # the tenant's, as it is now
    charge: Callable[[int], object] = field(default=lambda _: None, compare=False)  # is told of the tokens it takes
    timeout_s: float | None = None
    trace: Trace = NO_TRACE
    baggage: Mapping[str, str] = field(default_factory=dict)  # the caller's, W3C
    content: ContentPolicy = "ids"  # the tenant's

    @property
    def domain(self) -> str:
        """What kind of text the caller says it is, for guardrails."""
        return self.baggage.get(DOMAIN, "")


@dataclass(frozen=True, slots=True)
class Started:
    """The answer has a place; everything a resume needs.

    It comes first, and once more whenever the answer had to move to another numerics class under way, with
    ``class_changed``: what follows is the new class's text, and a resume must name that class.
    """

    request_id: str
    session_id: str
    model: str
    fingerprint: str
    numerics_class: str
    prompt_tokens: tuple[int, ...]
    seed: int
    lease_epoch: int
    class_changed: bool = False  # goes on in another numerics class than it began in
    sampling: SamplingParams = field(default_factory=SamplingParams)  # with all that the request left open


@noun(frozen=True, slots=True)
class Committed:
    """What one round committed, and where that stands in the answer."""

    index: int  # within the output, of the first token
    verdict: Verdict
    round_id: int
    lease_epoch: int
    drafted: int = 0
    drafter: str = ""  # whoever drafted what was verified, the verifier itself perhaps
    proposer_model_id: str = ""  # and with which model
    confidence: tuple[float, ...] = ()  # estimated conditional acceptance of each draft token, if there is one
    unaudited: bool = False  # it, or a round before it, left before the audit log had it


@noun(frozen=True, slots=True)
class Waits:
    """Where an answer's time went, in microseconds: the router's own share, the network, and waiting for workers."""

    draft_us: int = 0
    verify_us: int = 0
    router_us: int = 0
    network_us: int = 0


NO_WAITS = Waits()


@dataclass(frozen=True, slots=True)
class Completed:
    """The answer is whole."""

    finish: Finish
    prompt_tokens: int
    completion_tokens: int
    stats: RoundStats = field(default_factory=RoundStats)
    waits: Waits = NO_WAITS
    unaudited: bool = False  # some round is


Event = Started | Committed | Completed


@dataclass(frozen=True, slots=True)
class Model:
    """A model served, and by how many."""

    model_id: str
    fingerprint: str
    numerics_class: str
    context_length: int
    drafters: tuple[str, ...]
    verifiers: int
    drafts: int
    cost_curve: tuple[tuple[int, float], ...] = ()  # (rows of a step, seconds)

"""Worker roles, and the capabilities that workers report."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum

from paceline.common.types.capabilities import IMAGES, Capabilities
from paceline.common.types.images import TEXT_ONLY, ImageSupport
from paceline.common.types.messages import HEAD
from paceline.common.types.vocabulary import VocabularyDigest

AUTO = "auto"  # the drafter that combines lookups and a model
FALLBACK = "lookup"  # `auto` without its model; routers may select it, requests may not
TRAINABLE_DRAFTERS = ("dspark", "dflash")
MAX_MEMBERS = 4096  # per registry update; further entries are ignored


def versioned(name: str, model_id: str) -> str:
    """Return the name under which a draft worker serves a learned version of a drafter."""
    return f"{name}@{model_id}"


def unversioned(name: str) -> str:
    return name.partition("@")[0]


class Side(Enum):
    VERIFIER = "verifier"
    DRAFT = "draft"


@dataclass(frozen=True, slots=True)
class Member:
    """A worker as a registry lists it."""

    side: Side
    address: str  # host:port
    draining: bool = False


@dataclass(frozen=True, slots=True)
class ComputeResources:
    """The processors on which a worker runs its model."""

    host: str  # the same in all containers of a machine
    cpus: frozenset[int] = frozenset()  # empty unless the model runs on the CPU
    threads: int = 0
    gpus: frozenset[str] = frozenset()  # UUIDs


@dataclass(frozen=True, slots=True)
class HeadInfo:
    """A drafter that runs inside a verifier's engine."""

    model_id: str
    fingerprint: str  # of the checkpoint that holds its weights


@dataclass(frozen=True, slots=True)
class VerifierInfo:
    incarnation: str
    model_id: str
    fingerprint: str
    numerics_class: str
    vocab_size: int
    context_length: int
    tokenizer_fingerprint: str
    eos_token_ids: tuple[int, ...] = ()
    max_sessions: int = 0  # 0 if not reported
    max_draft_tokens: int = 0
    kv_tokens: int = 0  # KV cache capacity
    sampler_version: str = ""
    cost_curve: tuple[tuple[int, float], ...] = ()  # (rows, seconds)
    projectors: tuple[str, ...] = ()  # projectors for which it keeps context features
    codec_fingerprint: str = ""  # of its tokenizer and chat template; empty if it offers none
    vocabulary: VocabularyDigest | None = None
    capabilities: Capabilities = field(default_factory=Capabilities)
    resources: ComputeResources | None = None  # None if not reported
    max_credit: int = 1  # the most rounds that it runs for one task
    head: HeadInfo | None = None
    images: ImageSupport | None = None
    text_only_reason: str = TEXT_ONLY  # if it takes no images

    @property
    def model_digest(self) -> str:
        """Identifies its weights and tokenizer, which may be replaced while the model keeps its id."""
        return f"{self.fingerprint}.{self.tokenizer_fingerprint}"

    def supports(self, options: Collection[str]) -> bool:
        return self.capabilities.supports(options) and (self.images is not None or IMAGES not in options)


@dataclass(frozen=True, slots=True)
class CacheTier:
    """A prefix cache tier outside the engine."""

    name: str  # memory, redis or folder
    place: str = ""  # location, without passwords
    trouble: str = ""  # human-readable reason why the tier is unavailable; empty if healthy


PROMPT_SOURCES = ("engine", "memory", "redis", "folder", "computed")


@dataclass(frozen=True, slots=True)
class TierCapacity:
    """How many tokens of a verifier's model one store of a cache tier holds."""

    tier: str
    store_id: str  # equal for verifiers that share the store; empty if it is the verifier's own
    tokens: int


@dataclass(frozen=True, slots=True)
class CacheUsage:
    capacities: tuple[TierCapacity, ...] = ()
    prompt_tokens: dict[str, int] = field(default_factory=dict)  # since the verifier started, by PROMPT_SOURCES
    redis_read_cost: float = 0.0  # of a token, relative to computing it; at most 1


@dataclass(frozen=True, slots=True)
class DrafterInfo:
    """A drafter a draft worker offers. An empty tokenizer fingerprint fits every target: it only copies ids."""

    name: str
    tokenizer_fingerprint: str = ""
    needs_features: bool = False
    projector: str = ""  # the projector that its features must come from
    model_id: str = ""
    fingerprint: str = ""  # of its weights; lookups have none
    vocabulary: VocabularyDigest | None = None
    drafts_ahead: bool = False
    is_learned: bool = False

    def tokenizer_mismatch(self, verifier: VerifierInfo) -> str:
        """Why it cannot read the target's token ids; empty if it can."""
        if self.tokenizer_fingerprint in {"", verifier.tokenizer_fingerprint}:
            return ""
        if self.vocabulary is None or verifier.vocabulary is None:
            return "its tokenizer.json differs from the target's"
        return self.vocabulary.mismatch(verifier.vocabulary)

    def fits(self, verifier: VerifierInfo) -> bool:
        """Whether the target has a compatible tokenizer and provides the features that this drafter needs."""
        has_features = not self.needs_features or self.projector in verifier.projectors
        return has_features and not self.tokenizer_mismatch(verifier)


@dataclass(frozen=True, slots=True)
class UnusedDrafter:
    """A drafter that a target's requests do not get by default."""

    name: str
    target: str  # model id
    reason: str


@dataclass(frozen=True, slots=True)
class DraftInfo:
    incarnation: str
    drafters: tuple[DrafterInfo, ...]
    default_drafter: str
    max_sessions: int = 0
    max_draft_tokens: int = 0
    sampler_version: str = ""
    fallback_drafter: str = ""  # `auto` without its model
    resources: ComputeResources | None = None  # None if not reported
    versions: tuple[DrafterInfo, ...] = ()  # learned ones, which come and go

    def version_of(self, drafter: DrafterInfo, model_ids: Iterable[str], verifier: VerifierInfo) -> DrafterInfo:
        """Return the first of these versions that is loaded and can replace the drafter, or else the drafter."""
        name = AUTO if self.has_lookups(drafter) else drafter.name
        fitting = {each.model_id: each for each in self.versions if each.name == name and each.fits(verifier)}
        return next((fitting[model_id] for model_id in model_ids if model_id in fitting), drafter)

    def has_lookups(self, drafter: DrafterInfo) -> bool:
        """Whether a drafter is `auto`, with or without its model."""
        return drafter.name in (AUTO, self.fallback_drafter)

    def drafter_for(self, wanted: str, verifier: VerifierInfo) -> DrafterInfo | None:
        """A drafter for sessions of that target: the one wanted, else the default; None if unfit.

        `auto` falls back to lookups if its model does not fit, and a drafter whose features the target does not keep
        to the first that needs none. A drafter with another sampler would rarely agree, so it does not fit either.
        """
        if self._sampler_differs(verifier):
            return None
        name = wanted or self.default_drafter
        named = next((drafter for drafter in self.drafters if drafter.name == name), None)
        if named is None or named.fits(verifier):
            return named
        if name == AUTO and self.fallback_drafter:
            # The fallback has no description of its own, but it can do what the worker's other lookups can.
            drafts_ahead = any(drafter.drafts_ahead for drafter in self.drafters if not drafter.tokenizer_fingerprint)
            return DrafterInfo(self.fallback_drafter, model_id="ngram", drafts_ahead=drafts_ahead)
        if name != AUTO and named.tokenizer_mismatch(verifier):
            return None
        return next(
            (drafter for drafter in self.drafters if not drafter.needs_features and drafter.fits(verifier)), None
        )

    def unused(self, default: str, verifier: VerifierInfo) -> list[UnusedDrafter]:
        """The drafters that a target does not get by default; ``default`` is the router's, if it has one."""
        reasons = {
            drafter.name: self._why_unused(drafter, default, verifier)
            for drafter in self.drafters
            if drafter.name != AUTO
        }
        return [UnusedDrafter(name, verifier.model_id, reason) for name, reason in reasons.items() if reason]

    def _why_unused(self, drafter: DrafterInfo, default: str, verifier: VerifierInfo) -> str:
        if self._sampler_differs(verifier):
            return f"its sampler version is {self.sampler_version} and the verifier's is {verifier.sampler_version}"
        if not drafter.fits(verifier):
            return drafter.tokenizer_mismatch(verifier) or "its checkpoint is not among the verifier's `projectors`"
        chosen = DrafterInfo(HEAD) if default == HEAD and verifier.head else self.drafter_for(default, verifier)
        if chosen is None:
            return f"the default drafter is {default or self.default_drafter}, which is not available"
        if self.has_lookups(chosen):
            included = drafter.fingerprint in {"", chosen.fingerprint}
            return "" if included else f"auto uses {chosen.model_id}; name it in a request or in `auto_model`"
        return "" if chosen is drafter else f"the default drafter is {chosen.name}; name it in a request"

    def _sampler_differs(self, verifier: VerifierInfo) -> bool:
        return len({self.sampler_version, verifier.sampler_version} - {""}) > 1


@dataclass(frozen=True, slots=True)
class Release:
    """Release a session on a worker. A failed call is repeated, and workers also expire idle sessions."""

    side: Side
    address: str
    session_id: str
    lease_epoch: int
    appended: tuple[int, ...] = ()  # draft workers only: tokens committed since the last draft request
    append_from: int = 0
    attempt: int = 1


@dataclass(slots=True)
class LinkCounters:
    messages_sent: int = 0
    messages_received: int = 0
    sessions_sent: int = 0  # tasks in the messages sent
    sessions_received: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    connects: int = 0
    losses: int = 0

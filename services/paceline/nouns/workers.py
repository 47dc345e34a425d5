"""What workers say of themselves, and which side of a session they are on."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

AUTO = "auto"  # the drafter that combines lookups and a model


class Side(Enum):
    """Which worker of a session is meant."""

    VERIFIER = "verifier"
    DRAFT = "draft"


@dataclass(frozen=True, slots=True)
class Member:
    """A worker as a registry lists it."""

    side: Side
    address: str  # host:port
    draining: bool = False


@dataclass(frozen=True, slots=True)
class VerifierInfo:
    """What a verifier said of itself."""

    incarnation: str
    model_id: str
    fingerprint: str
    numerics_class: str
    vocab_size: int
    context_length: int
    tokenizer_fingerprint: str
    eos_token_ids: tuple[int, ...] = ()
    max_sessions: int = 0  # 0 = not said
    max_draft_tokens: int = 0
    kv_tokens: int = 0  # KV positions it has
    sampler_version: str = ""
    cost_curve: tuple[tuple[int, float], ...] = ()  # (rows, seconds)
    projectors: tuple[str, ...] = ()  # whose context features it keeps
    codec_fingerprint: str = ""  # of its tokenizer and chat template; empty if it offers none


@dataclass(frozen=True, slots=True)
class CacheTier:
    """A place beyond the engine in which a verifier keeps computed prefixes."""

    name: str  # memory, redis or folder
    place: str = ""  # where that is, without passwords
    trouble: str = ""  # why it isn't used just now, for people; empty if it is


@dataclass(frozen=True, slots=True)
class DrafterInfo:
    """A drafter a draft worker offers. An empty tokenizer fingerprint fits every target: it only copies ids."""

    name: str
    tokenizer_fingerprint: str = ""
    needs_features: bool = False
    projector: str = ""  # that its features must come from
    model_id: str = ""
    fingerprint: str = ""  # of its weights; lookups have none

    def reads(self, verifier: VerifierInfo) -> bool:
        """Whether it reads what the target writes."""
        return self.tokenizer_fingerprint in {"", verifier.tokenizer_fingerprint}

    def fits(self, verifier: VerifierInfo) -> bool:
        """Whether the target has all it needs."""
        return self.reads(verifier) and (not self.needs_features or self.projector in verifier.projectors)


@dataclass(frozen=True, slots=True)
class DraftInfo:
    """What a draft worker said of itself."""

    incarnation: str
    drafters: tuple[DrafterInfo, ...]
    default_drafter: str
    max_sessions: int = 0
    max_draft_tokens: int = 0
    sampler_version: str = ""
    fallback_drafter: str = ""  # `auto` without its model; older workers have none

    def drafter_for(self, wanted: str, verifier: VerifierInfo) -> DrafterInfo | None:
        """A drafter for sessions of that target: the one wanted, else the default; None if unfit.

        `auto` falls back to lookups if its model does not fit, and a drafter whose features the target does not keep
        to the first that needs none. A drafter with another sampler would rarely agree, so it does not fit either.
        """
        if self.sampler_version and verifier.sampler_version and self.sampler_version != verifier.sampler_version:
            return None
        name = wanted or self.default_drafter
        named = next((each for each in self.drafters if each.name == name), None)
        if named is None or named.fits(verifier):
            return named
        if name == AUTO and self.fallback_drafter:
            return DrafterInfo(self.fallback_drafter, model_id="ngram")
        if name != AUTO and not named.reads(verifier):
            return None
        return next((each for each in self.drafters if not each.needs_features and each.fits(verifier)), None)

"""Schema of the guardrails file."""

import difflib
import hashlib
import re
from typing import Literal, Self

from pydantic import Field, field_validator, model_validator

from paceline.common.config.base import StrictConfig, VersionedConfig
from paceline.common.config.loading import expand_env, load, parse, read_config
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.format_version import FORMAT_VERSION_KEY
from paceline.common.types.messages import HEAD
from paceline.common.types.requests import TENANT_PATTERN
from paceline.common.types.workers import AUTO, FALLBACK
from paceline.speculation.steering import ALL_LOOKUPS, ANY

FORMAT_VERSION = 1
_NAME = r"^[\w.-]{1,64}$"
_NO_VERSION = "none"
MODEL_DRAFTERS = ("model", "dspark", "dflash", "eagle3", "mtp")
DRAFTER_NAMES = (AUTO, FALLBACK, HEAD, *ALL_LOOKUPS, *MODEL_DRAFTERS)
_MISSPELLING_SIMILARITY = 0.75


class Rule(StrictConfig):
    """Sends an alert and applies an action when a signal violates its limit, then re-checks after `reprobe_s`."""

    never_blank = ("drafter", "tenant")

    name: str = Field(pattern=_NAME)
    signal: Literal["acceptance", "drift", "calibration", "tokens_per_round", "latency", "error_rate", "spending"]
    limit: float = Field(gt=0)
    drafter: str = ANY  # A drafter name or a draft model id.
    tenant: str = ANY
    domain: str = ANY
    window: int = Field(500, ge=10, le=10_000)  # In rounds; in responses for tokens_per_round and error_rate.
    action: Literal["alert", "cap_k", "other_drafter", "off", "roll_back"] = "alert"
    k: int | None = Field(None, ge=1, le=64)
    instead: str = ""
    reprobe_s: float = Field(60.0, gt=0)
    dry_run: bool = False

    @field_validator("action", mode="before")
    @classmethod
    def _off(cls, action: object) -> object:
        return "off" if action is False else action  # YAML parses a bare `off` as false.

    @field_validator("drafter", "instead")
    @classmethod
    def _spelt_correctly(cls, name: str) -> str:
        """Only a router knows the model ids. They have digits or punctuation, unlike a misspelt drafter name."""
        word = name.strip().lower()
        if name not in DRAFTER_NAMES and (word.isalpha() or word in DRAFTER_NAMES):
            for meant in difflib.get_close_matches(word, DRAFTER_NAMES, 1, _MISSPELLING_SIMILARITY):
                raise ValueError(f"no drafter is named {name!r}; write {meant!r}")
        return name

    @field_validator("tenant")
    @classmethod
    def _possible_tenant(cls, tenant: str) -> str:
        if tenant != ANY and not re.fullmatch(TENANT_PATTERN, tenant):
            raise ValueError("no tenant can have this name; use up to 64 letters, digits, dots, dashes and underscores")
        return tenant

    @model_validator(mode="after")
    def _fits(self) -> Self:
        if (self.action == "cap_k") != (self.k is not None) or (self.action == "other_drafter") != bool(self.instead):
            raise ValueError("set `k` with the action cap_k, `instead` with other_drafter, and neither with others")
        if self.signal == "tokens_per_round" and self.limit <= 1:
            raise ValueError("the rule needs a limit above 1, because a round without drafts yields one token")
        if self.signal not in {"tokens_per_round", "latency", "spending"} and self.limit >= 1:
            raise ValueError(f"the rule needs a limit below 1, because {self.signal} is a fraction")
        return self


class Canary(StrictConfig):
    """A trial of a new draft model against the one it should replace. Both are given by model id."""

    candidate: str = Field(min_length=1)
    incumbent: str = Field(min_length=1)
    share: float = Field(0.1, ge=0, le=1)
    alpha: float = Field(0.05, gt=0, lt=1)  # Probability that a confidence interval ever misses the true value.
    min_sessions: int = Field(20, ge=10)  # For each of the two models.
    max_sessions: int = Field(2000, ge=10)  # The candidate is rolled back if it is not better after this many.


class RuleBook(VersionedConfig):
    """The contents of a guardrails file."""

    format_name = "guardrails"

    format_version: int = FORMAT_VERSION
    """Version of the file format. `version` is your own label for the rules."""
    version: str = Field(_NO_VERSION, pattern=r"^[\w.:+-]{1,64}$")
    dry_run: bool = False
    webhook: str = Field("", pattern=r"^(https?://\S+)?$")
    rules: tuple[Rule, ...] = Field((), max_length=64)
    canaries: tuple[Canary, ...] = Field((), max_length=8)

    @field_validator("version", mode="before")
    @classmethod
    def _text(cls, version: object) -> str:
        # YAML parses an empty label as null.
        return _NO_VERSION if version in (None, "") else str(version)

    @model_validator(mode="after")
    def _distinct(self) -> Self:
        models = [name for canary in self.canaries for name in (canary.candidate, canary.incumbent)]
        if len({rule.name for rule in self.rules}) < len(self.rules) or len(set(models)) < len(models):
            raise ValueError("use unique rule names, and list each model at most once among the canaries")
        if (self.rules or self.canaries) and "version" not in self.model_fields_set:
            raise ValueError("the file needs a `version`, which traces and audit records will name")
        return self

    @property
    def label(self) -> str:
        """The version plus a content hash, which reveals edits that kept the version. The webhook may be secret."""
        content = self.model_dump_json(exclude={"webhook", FORMAT_VERSION_KEY})
        return f"{self.version}@{hashlib.sha256(content.encode()).hexdigest()[:12]}"


def read_rules(path: str) -> RuleBook:
    """Load a guardrails file. Raises InvalidRequest, also for an empty file, which may be partly written."""
    book = load(RuleBook, path, option="guardrails")
    if not book.model_fields_set - {FORMAT_VERSION_KEY}:
        hint = "give it a version, even if there are no rules"
        raise InvalidRequest("version", problem=f"{path} is empty", hint=hint)
    return book


def read_webhook(path: str) -> str:
    """Return the webhook of a file that is otherwise invalid, so that its refusal can be reported; else empty."""
    try:
        match read_config(path).plain():
            case {"webhook": webhook}:
                return parse(RuleBook, expand_env({"webhook": webhook})).webhook
    except InvalidRequest:
        pass
    return ""


def describe_refusal(error: InvalidRequest) -> str:
    """Describe an error of ``read_rules`` on one line, without the webhook's URL, which often contains a secret."""
    if error.field == "webhook" and error.expected:
        return f"webhook: expected {error.expected}"
    return re.sub(r"\w+://[^\s'\"]+", "<URL>", " ".join(str(error).split()))

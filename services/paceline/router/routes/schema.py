"""Schema of the routes file."""

from typing import Annotated, Any, Self, get_args

from pydantic import Field, model_validator

from paceline.common.config.base import StrictConfig, VersionedConfig
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import FallbackReason

FORMAT_VERSION = 1
MAX_FALLBACKS = 4
NAME_PATTERN = r"^[A-Za-z0-9_.-]{1,64}$"
Name = Annotated[str, Field(pattern=NAME_PATTERN)]
Alias = Annotated[str, Field(pattern=r"^[!-~]{1,256}$")]  # valid in a header
ModelId = Annotated[str, Field(min_length=1, max_length=256)]


class ClassifierSource(StrictConfig):
    """A trained classifier or a plugin."""

    weights_file: str = ""
    """A file written by `paceline routes train`."""
    plugin: str = ""
    """The name of an entry point in the group `paceline.classifiers`."""
    options: dict[str, Any] = Field({})
    """Keyword arguments for the plugin's factory."""
    timeout_s: float = Field(1.0, gt=0)
    """Maximum wait for an answer. Without one, the classifier's rules do not match."""

    @model_validator(mode="after")
    def _one_source(self) -> Self:
        if bool(self.weights_file) == bool(self.plugin) or (self.options and not self.plugin):
            raise ValueError("set either `weights_file`, or `plugin` with its `options`")
        return self


class RouteRule(StrictConfig):
    """Selects a model for the requests that meet all of its conditions."""

    never_blank = ("tenants", "labels", "tools", "max_prompt_chars", "fallbacks")

    name: Name
    model: ModelId
    fallbacks: tuple[ModelId, ...] | None = Field(None, max_length=MAX_FALLBACKS)
    """Replaces the route's fallbacks."""
    tenants: tuple[str, ...] | None = Field(None, min_length=1)
    labels: tuple[str, ...] | None = Field(None, min_length=1)
    """Values of the baggage key `paceline.domain`."""
    tools: bool | None = None
    """Whether the request offers tools."""
    min_prompt_chars: int = Field(0, ge=0)
    max_prompt_chars: int | None = Field(None, ge=0)
    classifier: str = ""
    predicts: str = ""
    """The class to which the classifier must give at least `min_probability`."""
    min_probability: float = Field(0.5, ge=0, le=1)

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if bool(self.classifier) != bool(self.predicts):
            raise ValueError("set `classifier` and `predicts` together")
        if self.max_prompt_chars is not None and self.max_prompt_chars < self.min_prompt_chars:
            raise ValueError("min_prompt_chars must not exceed max_prompt_chars")
        return self


class Route(StrictConfig):
    """The models behind one alias."""

    never_blank = ("fallback_on", "first_token_timeout_s")

    model: ModelId
    """Serves the requests that match no rule."""
    rules: tuple[RouteRule, ...] = Field((), max_length=64)
    """The first that matches applies."""
    fallbacks: tuple[ModelId, ...] = Field((), max_length=MAX_FALLBACKS)
    """Tried in order if the selected model fails before its first token."""
    fallback_on: tuple[FallbackReason, ...] = get_args(FallbackReason)
    first_token_timeout_s: float | None = Field(None, gt=0)
    """Time that a model gets for its first token while a fallback remains."""

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if len({rule.name for rule in self.rules}) < len(self.rules):
            raise ValueError("use unique rule names")
        has_fallbacks = self.fallbacks or any(rule.fallbacks for rule in self.rules)
        if self.first_token_timeout_s and not (has_fallbacks and "first_token_timeout" in self.fallback_on):
            raise ValueError("first_token_timeout_s requires `fallbacks`, and first_token_timeout in `fallback_on`")
        return self

    @property
    def models(self) -> tuple[str, ...]:
        """Every model that can serve the route, its default first."""
        of_rules = (model for rule in self.rules for model in (rule.model, *(rule.fallbacks or ())))
        return tuple(dict.fromkeys((self.model, *self.fallbacks, *of_rules)))


class RoutesConfig(VersionedConfig):
    """The contents of a routes file."""

    format_name = "routes"

    format_version: int = FORMAT_VERSION
    """Version of the file format."""
    version: str = Field("", pattern=r"^[A-Za-z0-9_.:+-]{0,64}$")
    """Your own label for the routes, which responses, traces and audit records name."""
    default: str = ""
    """The route of requests that name no model."""
    routes: dict[Alias, Route] = Field({}, max_length=256)
    classifiers: dict[Name, ClassifierSource] = Field({}, max_length=16)

    @model_validator(mode="after")
    def _references_resolve(self) -> Self:
        if self.default and self.default not in self.routes:
            raise InvalidRequest("default", expected=f"one of the routes ({', '.join(self.routes)})", got=self.default)
        for alias, route in self.routes.items():
            for rule in route.rules:
                if rule.classifier and rule.classifier not in self.classifiers:
                    field = f"routes.{alias}.rules.{rule.name}.classifier"
                    raise InvalidRequest(field, expected="a name from `classifiers`", got=rule.classifier)
            for model in route.models:
                # A route may have the name of one of its own models, so that existing clients get its fallbacks.
                if model in self.routes and model not in self.routes[model].models:
                    raise InvalidRequest(f"routes.{alias}", expected="model ids", got=model, hint=f"{model} is a route")
        return self

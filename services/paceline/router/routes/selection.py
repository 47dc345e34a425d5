"""Chooses the models that may serve a routed request, in order."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from paceline.common.types.requests import Content, MessageBody, Quota, Request, ToolResult
from paceline.router.routes.schema import Route, RouteRule

CHARS_PER_TOKEN = 4  # the length that a token of a pre-tokenised prompt counts as

Predictions = Mapping[str, Mapping[str, float]]  # by classifier, then class


@dataclass(frozen=True, slots=True)
class Selection:
    rule: str  # empty if none matched
    models: tuple[str, ...]  # the selected model and its fallbacks; empty if the request can use none


def applicable_rules(route: Route, request: Request, is_usable: Callable[[str], bool]) -> list[RouteRule]:
    """Return the rules that can still match once their classifiers have run. Only the last may have no classifier."""
    num_chars = _prompt_chars(request) if route.rules else 0
    has_tools = request.tools is not None and request.tools.functions != "[]"
    rules = []
    for rule in route.rules:
        if (
            (rule.tenants is None or request.tenant in rule.tenants)
            and (rule.labels is None or request.domain in rule.labels)
            and rule.tools in (None, has_tools)
            and rule.min_prompt_chars <= num_chars
            and (rule.max_prompt_chars is None or num_chars <= rule.max_prompt_chars)
            and is_usable(rule.model)
        ):
            rules.append(rule)
            if not rule.classifier:
                break
    return rules


def select(
    route: Route, rules: list[RouteRule], predictions: Predictions, is_usable: Callable[[str], bool]
) -> Selection:
    """Apply the first of the ``applicable_rules`` that matches. A rule whose classifier gave no answer does not."""
    name, model, fallbacks = "", route.model, route.fallbacks
    for rule in rules:
        if not rule.classifier or predictions.get(rule.classifier, {}).get(rule.predicts, -1) >= rule.min_probability:
            name, model, fallbacks = rule.name, rule.model, fallbacks if rule.fallbacks is None else rule.fallbacks
            break
    return Selection(name, tuple(filter(is_usable, dict.fromkeys((model, *fallbacks)))))


def reachable_models(route: Route, tenant: str, quota: Quota) -> tuple[str, ...]:
    """Return the route's models that can answer the tenant. One without restrictions may know all of them."""
    if quota.models is None:
        return route.models
    rules = (rule for rule in route.rules if quota.permits(rule.model) and tenant in (rule.tenants or (tenant,)))
    return tuple(filter(quota.permits, route.model_copy(update={"rules": tuple(rules)}).models))


def classifier_text(request: Request) -> str:
    """Return the prompt or the last user message. It is empty for token ids."""
    user_messages = (content for role, content in reversed(request.messages or ()) if role == "user")
    return request.text or "".join(_text_parts(next(user_messages, "")))


def uses_token_ids(request: Request) -> bool:
    """Whether the request would mean something else under another tokenizer."""
    sampling = request.sampling
    return bool(request.tokens or sampling.logit_bias or sampling.stop_token_ids or sampling.bad_words)


def _prompt_chars(request: Request) -> int:
    num_chars = len(request.text or "") + CHARS_PER_TOKEN * len(request.tokens or ())
    num_chars += len(request.prompt_options.suffix or "")
    for _, content in request.messages or ():
        num_chars += sum(map(len, _text_parts(content)))
        if isinstance(content, MessageBody):
            num_chars += sum(len(call.arguments) for call in content.calls)
    return num_chars + (len(request.tools.functions) if request.tools else 0)


def _text_parts(content: Content) -> tuple[str, ...]:
    text = content.text if isinstance(content, MessageBody | ToolResult) else content
    return (text,) if isinstance(text, str) else text

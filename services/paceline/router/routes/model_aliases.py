"""Further names of a served model. Unlike a route, an alias is replaced before anything else sees the request."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from paceline.common.types.requests import Model, Quota
from paceline.router.routes.schema import RoutesConfig

ModelAliases = Mapping[str, str]  # as ``RouterConfig.model_aliases``


def alias_cards(listed: Sequence[Model], aliases: ModelAliases) -> list[Model]:
    """Describe each alias of a listed model like that model."""
    by_id = {model.model_id: model for model in listed}
    return [
        replace(by_id[model_id], model_id=alias, routes_to=(model_id,), is_default_route=False)
        for alias, model_id in aliases.items()
        if model_id in by_id and alias not in by_id
    ]


def quota_with_model_ids(quota: Quota, aliases: ModelAliases) -> Quota:
    if quota.models is None:
        return quota
    return replace(quota, models=frozenset(_model_id(name, aliases) for name in quota.models))


def routes_with_model_ids(config: RoutesConfig, aliases: ModelAliases) -> RoutesConfig:
    def targets(model: str, fallbacks: tuple[str, ...] | None) -> dict[str, object]:
        fallbacks = fallbacks and tuple(_model_id(name, aliases) for name in fallbacks)
        return {"model": _model_id(model, aliases), "fallbacks": fallbacks}

    routes = {}
    for name, route in config.routes.items():
        rules = tuple(rule.model_copy(update=targets(rule.model, rule.fallbacks)) for rule in route.rules)
        routes[name] = route.model_copy(update={**targets(route.model, route.fallbacks), "rules": rules})
    return config.model_copy(update={"routes": routes})


def _model_id(name: str, aliases: ModelAliases) -> str:
    return aliases.get(name) or name

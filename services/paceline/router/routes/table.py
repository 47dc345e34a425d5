"""The model routes in force in a router: reloads their file, lists their aliases and runs their classifiers."""

import asyncio
import itertools
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.discovery import run_blocking
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.reloader import Reloader
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.runtime.threads.bounded_thread import BoundedThread
from paceline.common.types.errors import InvalidRequest, NotFound, Unavailable
from paceline.common.types.requests import REPLAY_OF, Model, Quota, Request, RouteChoice
from paceline.router.rounds.workers.table import Workers
from paceline.router.routes.archive import RouteArchive
from paceline.router.routes.loading import Routes, load_routes, read_routes_config
from paceline.router.routes.model_aliases import routes_with_model_ids
from paceline.router.routes.schema import Route, RoutesConfig
from paceline.router.routes.selection import (
    Predictions,
    applicable_rules,
    classifier_text,
    reachable_models,
    select,
    uses_token_ids,
)

log = logging.getLogger(__name__)

RELOAD_INTERVAL_S = 0.5
CHECKS_PER_REPAIR = 10  # of the file, for each check that the stores still have the routes in force


class Routing(NamedTuple):
    choice: RouteChoice
    route: Route
    models: tuple[str, ...]  # to try, in order


def check_routes(config: RouterConfig) -> None:
    """Raise InvalidRequest if the file is invalid and neither the state folder nor Redis has an earlier version."""

    async def restore() -> Routes | None:
        archive = RouteArchive(config)
        try:
            await archive.start()
            return await archive.restore()
        finally:
            await archive.close()

    if config.routes_file:
        try:
            load_routes(read_routes_config(config.routes_file))
        except InvalidRequest:
            if run_blocking(restore()) is None:
                raise


class RouteTable:
    """The current routes. It has none until ``start`` returns."""

    def __init__(self, config: RouterConfig, workers: Workers) -> None:
        self._path = config.routes_file
        self._model_aliases = config.model_aliases
        self._workers = workers
        self._archive = RouteArchive(config)
        self._reloader = Reloader([self._path], self._read)
        self._routes = Routes(RoutesConfig(), {}, "")
        self._refusal = ""  # why the file is invalid
        self._thread = BoundedThread("classifier")
        self._watcher: asyncio.Task[None] | None = None
        self._warn = RateLimitedLogger(log)

    def __contains__(self, name: str) -> bool:
        return name in self._routes.config.routes

    async def start(self) -> None:
        """Load the file, or else the last valid routes. Raises the file's InvalidRequest if there are none.

        Guardrails can start without rules. Routes cannot, because every request for an alias would get a 404.
        """
        await self._archive.start()
        try:
            self._routes = await asyncio.to_thread(self._reloader.load)
        except InvalidRequest as error:
            if (routes := await self._archive.restore()) is None:
                raise
            self._routes = routes
            await self._refuse(error)
        else:
            await self._archive.save(self._routes)
        self._watcher = asyncio.create_task(self._watch_files())

    async def close(self) -> None:
        await cancel_and_wait(self._watcher)
        self._thread.close()
        await self._archive.close()

    def status(self) -> dict[str, object]:
        config = self._routes.config
        named = {model for route in config.routes.values() for model in route.models}
        return {
            "version": self._routes.version,
            "aliases": list(config.routes),
            "refusal": self._refusal,
            "unavailable_models": sorted(model for model in named if not self._workers.serves(model, ())),
        }

    def with_aliases(self, served: Sequence[Model], tenant: str, quota: Quota) -> list[Model]:
        """Add each route that the tenant can use to ``served``, described like the first of its models that is up.

        A route that is named after a served model is listed as that.
        """
        by_id = {model.model_id: model for model in served}
        config, aliases = self._routes.config, []
        for alias, route in config.routes.items():
            models = reachable_models(route, tenant, quota)
            known = [by_id[name] for name in models if name in by_id]
            if known and alias not in by_id:
                described = next((model for model in known if model.verifiers), known[0])
                aliases.append(replace(described, model_id=alias, routes_to=models))
        return [replace(model, is_default_route=model.model_id == config.default) for model in (*served, *aliases)]

    async def tokenizer_model(self, request: Request) -> str:
        """See ``Backend.tokenizer_model``."""
        config = self._routes.config
        alias = request.model or config.default
        if (route := config.routes.get(alias)) is None:
            return request.model
        if request.messages is not None and (routing := await self.choose(request)) is not None:
            _, route, models = routing
        else:
            models = select(route, [], {}, request.quota.permits).models
            models = models or reachable_models(route, request.tenant, request.quota) or (route.model,)
        models = models if "unavailable" in route.fallback_on else models[:1]
        for model in sorted(models, key=lambda model: not self._workers.serves(model, ())):
            with suppress(NotFound):  # the tokenizer of a model that is down may still be known
                return self._workers.resolve(model).model_id
        raise Unavailable(f"no verifier of route {alias!r} is up")

    async def choose(self, request: Request) -> Routing | None:
        """Return the route and its models to try, or None if the request is not routed."""
        routes = self._routes
        alias = request.model or routes.config.default
        route = routes.config.routes.get(alias)
        if route is None or request.resume is not None:  # a resume names the model that began the response
            return None
        if request.admin and REPLAY_OF in request.baggage and request.model in route.models:  # and so does a replay
            return None
        is_usable = partial(self._is_usable, request, route)
        rules = applicable_rules(route, request, is_usable)
        classifiers = {rule.classifier for rule in rules if rule.classifier}
        selection = select(route, rules, await self._classify(routes, classifiers, request), is_usable)
        # Without a usable model, the attempt on the default one reports and records the missing permission.
        return Routing(RouteChoice(alias, routes.version, selection.rule), route, selection.models or (route.model,))

    def _is_usable(self, request: Request, route: Route, model: str) -> bool:
        if not request.quota.permits(model):
            return False
        if model == route.model or not uses_token_ids(request):
            return True
        try:
            ours, default = (self._workers.resolve(name).tokenizer_fingerprint for name in (model, route.model))
        except NotFound:
            return False
        return bool(ours) and ours == default

    async def _classify(self, routes: Routes, names: set[str], request: Request) -> Predictions:
        predictions = {}
        text = classifier_text(request) if names else ""
        for name in sorted(names) if text else ():
            classify = partial(routes.classifiers[name], text)
            try:
                found = await self._thread.run(classify, routes.config.classifiers[name].timeout_s)
                predictions[name] = {label: float(probability) for label, probability in found.items()}
            except Exception as error:  # noqa: BLE001 - a plugin must not fail the request; its message may quote text
                self._warn("classifier %s failed with %s, so its rules did not match", name, type(error).__name__)
        return predictions

    def _read(self) -> Routes:
        config = read_routes_config(self._path)
        for source in config.classifiers.values():
            if source.weights_file:
                self._reloader.depend_on(source.weights_file)
        return load_routes(routes_with_model_ids(config, self._model_aliases))

    async def _apply(self, routes: Routes) -> None:
        await self._archive.save(routes)  # first, so that a restart cannot undo routes that were in force
        self._routes, self._refusal = routes, ""
        log.info("loaded routes %s", routes.version)

    async def _refuse(self, error: InvalidRequest) -> None:
        self._refusal = str(error)
        log.error("invalid routes file, keeping version %s: %s", self._routes.version, error)

    async def _watch_files(self) -> None:
        for num_checks in itertools.count(1):
            await asyncio.sleep(RELOAD_INTERVAL_S)
            await self._reloader.check(self._apply, self._refuse)
            if num_checks % CHECKS_PER_REPAIR == 0:
                await self._archive.repair()

"""Keeps the last valid routes in the state folder and in Redis, for a router that starts with an invalid file."""

import asyncio
import logging
import time
from contextlib import suppress

from paceline.common.config.base import VersionedConfig
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import InvalidRequest
from paceline.router.routes.classifier import LinearClassifier
from paceline.router.routes.loading import Routes, load_routes
from paceline.router.routes.schema import RoutesConfig
from paceline.router.shared_state import local_folder
from paceline.router.state_stores import FolderStore, Store, redis_stores, start_stores

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
TIMEOUT_S = 3.0  # for each store; an entry with weights can have megabytes
ROUTES_KEY = "routes"
TIME_KEY = "routes-time"  # repeats the entry's time, so that checking a store does not transfer the weights


class _SavedRoutes(VersionedConfig):
    format_name = "saved routes"

    format_version: int = FORMAT_VERSION
    time: float  # when they were read from the file
    book: RoutesConfig  # the stored key
    weights: dict[str, LinearClassifier]  # by classifier; a weights file may be what has become invalid


class RouteArchive:
    """Belongs to one event loop. A store that fails is skipped."""

    def __init__(self, config: RouterConfig) -> None:
        folder = local_folder(config, "routes", configured=config.routes_state_folder, source_file=config.routes_file)
        self._config = config
        self._shared = redis_stores(config, "routes", budget_s=TIMEOUT_S)
        self._stores: list[Store] = [FolderStore(folder, "routes"), *self._shared]
        self._saved: _SavedRoutes | None = None  # the routes in force

    async def start(self) -> None:
        await start_stores(self._config, self._shared)

    async def close(self) -> None:
        if self._shared:
            await self._shared[0].client.close()

    async def save(self, routes: Routes) -> None:
        """Replace every store's copy with routes that were just read from the file."""
        weights = {name: found for name, found in routes.classifiers.items() if isinstance(found, LinearClassifier)}
        self._saved = _SavedRoutes(time=time.time(), book=routes.config, weights=weights)
        for store in self._stores:
            await _write(store, self._saved)

    async def restore(self) -> Routes | None:
        """Return the newest saved routes, or None if there are none or they no longer load."""
        copies = [await asyncio.to_thread(_parse, await _read(store, ROUTES_KEY)) for store in self._stores]
        if (newest := max(filter(None, copies), key=lambda saved: saved.time, default=None)) is None:
            return None
        try:
            routes = await asyncio.to_thread(load_routes, newest.book, newest.weights)
        except InvalidRequest as error:
            log.error("cannot load the last valid routes: %s", error)
            return None
        self._saved = newest
        return routes

    async def repair(self) -> None:
        """Write the routes in force to the stores that have missed or lost them."""
        for store in self._stores:
            if self._saved is not None and _parse_time(await _read(store, TIME_KEY)) < self._saved.time:
                await _write(store, self._saved)


async def _read(store: Store, key: str) -> bytes:
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            return (await store.read([key]) or {}).get(key, b"")
    return b""


async def _write(store: Store, saved: _SavedRoutes) -> None:
    """A plugin's options may hold a secret, so only a private store gets them. The others drop their outdated copy."""
    entries = {}
    if store.private or not any(source.options for source in saved.book.classifiers.values()):
        entries[ROUTES_KEY] = (await asyncio.to_thread(saved.model_dump_json)).encode()
    entries[TIME_KEY] = repr(saved.time).encode()  # last, so that an interrupted write is repeated
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            await store.write(entries, {ROUTES_KEY} - entries.keys())


def _parse(entry: bytes) -> _SavedRoutes | None:
    try:
        return _SavedRoutes.model_validate_json(entry)
    except ValueError, InvalidRequest:  # the latter is raised for the format of a later release
        return None


def _parse_time(entry: bytes) -> float:
    try:
        return float(entry)
    except ValueError:
        return 0.0

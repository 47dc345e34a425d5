"""The images that routers have sent, within a memory budget. Use it from the event loop only.

Within the verifier, an image's digest also covers its cache scope and the engine's preprocessing. Tenants thus share
nothing, and neither do the cached blocks of verifiers that would encode it differently.
"""

import asyncio
import hashlib
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence, Set
from dataclasses import replace
from typing import NamedTuple

from cachetools import FIFOCache

from paceline.common.runtime.threads.shares import FairSemaphore
from paceline.common.types.cache_salt import tenant_of
from paceline.common.types.errors import Described, InvalidRequest, Overloaded, Unavailable
from paceline.common.types.images import ImageSupport, ImageTokens, Pixels
from paceline.common.types.messages import SessionOpen
from paceline.engine.interface import EngineImages

RETRY_FULL_S = 1.0  # a running request has to finish first
TENANT_SHARE = 7 / 8  # of the budget, for one tenant's sessions unless it has only one; the rest lets another in
MAX_EVICTED_SIZES = 4096
_FULL = "running requests have filled the verifier's memory for images; see verifier.images.cache_bytes"


class _Entry(NamedTuple):
    tokens: ImageTokens
    num_bytes: int
    tenant: str


class ImageStore:
    """``in_use`` returns the digests of the open sessions' images, which are never evicted."""

    def __init__(
        self, engine: EngineImages, support: ImageSupport, budget_bytes: int, in_use: Callable[[], Set[bytes]]
    ) -> None:
        self.support = support
        self._engine = engine
        self._budget_bytes = budget_bytes
        self._in_use = in_use
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()  # least recently used first
        self._num_bytes = 0
        # A prompt's images may evict each other.
        self._evicted_bytes: FIFOCache[bytes, int] = FIFOCache(MAX_EVICTED_SIZES)
        self._engine_turns = FairSemaphore()

    def missing(self, cache_scope: str, digests: Sequence[bytes]) -> list[bytes]:
        """Return those of a prompt's images that are not here. Raises InvalidRequest if they can never all be."""
        own = {digest: self._own_digest(cache_scope, digest) for digest in digests}
        self._require_within_budget(self._known_bytes(own.values()))
        return [digest for digest in digests if self._use(own[digest]) is None]

    async def put(self, cache_scope: str, digest: bytes, pixels: Pixels) -> ImageTokens:
        """Raises InvalidRequest if the image is refused or can never fit, and Overloaded if there is no room now."""
        # A cancelled call must not leave the engine with an image that is not counted.
        return await asyncio.shield(self._put(self._own_digest(cache_scope, digest), pixels, tenant_of(cache_scope)))

    def bind(self, opening: SessionOpen) -> SessionOpen:
        """Give a session's images the verifier's own digests. Raises unless they are here, with the prompt's tokens."""
        images = [
            image._replace(digest=self._own_digest(opening.cache_scope, image.digest)) for image in opening.images
        ]
        digests = {image.digest for image in images}
        self._require_within_budget(self._known_bytes(digests))
        for digest, start, end in images:
            if (entry := self._use(digest)) is None:  # it was evicted after the router had sent it
                raise Overloaded(_FULL, retry_after_s=RETRY_FULL_S)
            if entry.tokens.tokens != opening.tokens[start:end]:
                raise Unavailable("this verifier's settings turn an image into other tokens than the prompt has")
        held = {digest for digest in self._in_use() if self._entries[digest].tenant == opening.tenant}
        if held and not digests <= held and self._known_bytes(held | digests) > TENANT_SHARE * self._budget_bytes:
            raise Overloaded(_FULL, retry_after_s=RETRY_FULL_S)
        return replace(opening, images=tuple(images))

    async def _put(self, digest: bytes, pixels: Pixels, tenant: str) -> ImageTokens:
        async with self._engine_turns.turn(tenant):
            if (entry := self._use(digest)) is not None:
                return entry.tokens
            tokens, num_bytes = await asyncio.to_thread(self._engine.add, digest, pixels)
            self._entries[digest] = _Entry(tokens, num_bytes, tenant)
            self._num_bytes += num_bytes
            if evicted := self._evict_for(digest):
                await asyncio.to_thread(self._engine.remove, evicted)
            if digest in evicted:
                self._require_within_budget(num_bytes)
                raise Overloaded(_FULL, retry_after_s=RETRY_FULL_S)
            return tokens

    def _evict_for(self, newest: bytes) -> list[bytes]:
        """Evict idle images until the store fits its budget. If that cannot suffice, evict only ``newest``."""
        excess = self._num_bytes - self._budget_bytes
        if excess <= 0:
            return []
        in_use = self._in_use()
        idle = [digest for digest in self._entries if digest not in in_use and digest != newest]
        evicted = []
        for digest in idle if self._known_bytes(idle) >= excess else [newest]:
            if self._num_bytes > self._budget_bytes:
                self._evicted_bytes[digest] = self._entries.pop(digest).num_bytes
                self._num_bytes -= self._evicted_bytes[digest]
                evicted.append(digest)
        return evicted

    def _known_bytes(self, digests: Iterable[bytes]) -> int:
        """Return the size of distinct images, as far as they are here or have recently been."""
        return sum(
            entry.num_bytes if (entry := self._entries.get(digest)) else self._evicted_bytes.get(digest, 0)
            for digest in digests
        )

    def _require_within_budget(self, num_bytes: int) -> None:
        if num_bytes > self._budget_bytes:
            expected = f"at most {self._budget_bytes} bytes of decoded images (verifier.images.cache_bytes)"
            got = Described(f"{num_bytes} bytes")
            raise InvalidRequest("image", expected=expected, got=got, hint="send fewer or smaller images")

    def _use(self, digest: bytes) -> _Entry | None:
        if digest in self._entries:
            self._entries.move_to_end(digest)
        return self._entries.get(digest)

    def _own_digest(self, cache_scope: str, digest: bytes) -> bytes:
        return hashlib.sha256(repr((cache_scope, self.support.fingerprint, digest)).encode()).digest()

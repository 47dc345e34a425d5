"""The images that routers have sent, within a memory budget. Use it from the event loop only.

Within the verifier, an image's digest also covers its cache scope and the engine's preprocessing. Tenants thus share
nothing, and neither do the cached blocks of verifiers that would encode it differently.
"""

import asyncio
import hashlib
from collections import OrderedDict
from collections.abc import Callable, Sequence, Set
from dataclasses import replace

from paceline.engine.interface import AddedImage, EngineImages
from paceline.types.errors import Overloaded, Unavailable
from paceline.types.images import ImageSupport, ImageTokens, Pixels
from paceline.types.messages import SessionOpen

RETRY_FULL_S = 1.0  # a running request has to finish first
_FULL = "running requests have filled the verifier's memory for images; see verifier.images.cache_bytes"


class ImageStore:
    """``in_use`` returns the digests of the open sessions' images, which are never evicted."""

    def __init__(
        self, engine: EngineImages, support: ImageSupport, budget_bytes: int, in_use: Callable[[], Set[bytes]]
    ) -> None:
        self.support = support
        self._engine = engine
        self._budget_bytes = budget_bytes
        self._in_use = in_use
        self._entries: OrderedDict[bytes, AddedImage] = OrderedDict()  # least recently used first
        self._num_bytes = 0
        self._engine_turn = asyncio.Lock()

    def missing(self, cache_scope: str, digests: Sequence[bytes]) -> list[bytes]:
        return [digest for digest in digests if self._use(self._own_digest(cache_scope, digest)) is None]

    async def put(self, cache_scope: str, digest: bytes, pixels: Pixels) -> ImageTokens:
        """Raises InvalidRequest if the engine refuses the image, and Overloaded if there is no room for it."""
        # A cancelled call must not leave the engine with an image that is not counted.
        return await asyncio.shield(self._put(self._own_digest(cache_scope, digest), pixels))

    def bind(self, opening: SessionOpen) -> SessionOpen:
        """Give a session's images the verifier's own digests. Raises unless they are here, with the prompt's tokens."""
        images = [
            image._replace(digest=self._own_digest(opening.cache_scope, image.digest)) for image in opening.images
        ]
        for digest, start, end in images:
            if (entry := self._use(digest)) is None:  # it was evicted after the router had sent it
                raise Overloaded(_FULL, retry_after_s=RETRY_FULL_S)
            if entry.tokens.tokens != opening.tokens[start:end]:
                raise Unavailable("this verifier's settings turn an image into other tokens than the prompt has")
        return replace(opening, images=tuple(images))

    async def _put(self, digest: bytes, pixels: Pixels) -> ImageTokens:
        async with self._engine_turn:
            if (entry := self._use(digest)) is not None:
                return entry.tokens
            entry = self._entries[digest] = await asyncio.to_thread(self._engine.add, digest, pixels)
            self._num_bytes += entry.num_bytes
            if evicted := self._evict():
                await asyncio.to_thread(self._engine.remove, evicted)
            if digest in evicted:
                raise Overloaded(_FULL, retry_after_s=RETRY_FULL_S)
            return entry.tokens

    def _evict(self) -> list[bytes]:
        if self._num_bytes <= self._budget_bytes:
            return []
        in_use = self._in_use()
        evicted = []
        for digest in [digest for digest in self._entries if digest not in in_use]:
            if self._num_bytes > self._budget_bytes:
                self._num_bytes -= self._entries.pop(digest).num_bytes
                evicted.append(digest)
        return evicted

    def _use(self, digest: bytes) -> AddedImage | None:
        if digest in self._entries:
            self._entries.move_to_end(digest)
        return self._entries.get(digest)

    def _own_digest(self, cache_scope: str, digest: bytes) -> bytes:
        return hashlib.sha256(repr((cache_scope, self.support.fingerprint, digest)).encode()).digest()

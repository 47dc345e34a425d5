"""Decodes images and sends them to verifiers. Pixels are large, so they are decoded again whenever one lacks them.

An image is decoded only once it has its turn at a verifier, so a verifier that stalls holds up only its own uploads.
"""

import asyncio
import math
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from cachetools import LRUCache

from paceline.common.runtime.threads.shares import FairSemaphore
from paceline.common.types.cache_salt import tenant_of
from paceline.common.types.capabilities import IMAGES
from paceline.common.types.errors import DeadlineExceeded, InvalidRequest, Overloaded, Unavailable
from paceline.common.types.images import ImageTokens, Pixels, PromptImage, SourceImage
from paceline.common.types.workers import VerifierInfo
from paceline.router.rounds.workers.table import KnownVerifier, Workers
from paceline.text.images.limits import check_file
from paceline.text.pool import PROCESSES_PER_TENANT, TextPool

MAX_PREPARED = 1024  # each takes about 50 KB
MAX_DECODED = 12  # images whose pixels are in memory at once, for all verifiers
HEALTH_CHECK_S = 0.1
AVOID_S = 60.0  # for which a verifier counts as stalled after an upload to it has timed out


class ImageLink(Protocol):
    """A connection to a verifier. Its methods raise PacelineError."""

    async def missing_images(self, cache_scope: str, digests: Sequence[bytes]) -> Sequence[bytes]: ...

    async def put_image(self, cache_scope: str, digest: bytes, pixels: Pixels) -> ImageTokens: ...


class PreparedImage(NamedTuple):
    digest: bytes
    width: int
    height: int
    tokens: ImageTokens
    duration_s: float


@dataclass(slots=True)
class _Lane:
    """The uploads to one verifier. There is one permit more than a tenant may hold, so that another need not wait."""

    permits: FairSemaphore = field(
        default_factory=lambda: FairSemaphore(PROCESSES_PER_TENANT + 1, per_tenant=PROCESSES_PER_TENANT)
    )
    num_pending: int = 0
    avoid_until: float = -math.inf


class ImageUploads:
    """A hit saves time, which would reveal an image to others, so cache scopes share nothing.

    Args:
        link: returns the connection to the verifier at an address, or raises Unavailable.
        clock: the one that ``workers`` uses.
        heartbeat_timeout_s: a verifier that is silent for this long counts as stalled.
    """

    def __init__(
        self,
        pool: TextPool,
        workers: Workers,
        link: Callable[[str], ImageLink],
        clock: Callable[[], float],
        heartbeat_timeout_s: float,
    ) -> None:
        self._pool = pool
        self._workers = workers
        self._link = link
        self._prepared: LRUCache[tuple[str, str, str], PreparedImage] = LRUCache(MAX_PREPARED)
        self._clock = clock
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._lanes: dict[str, _Lane] = {}  # by address
        self._decoded = FairSemaphore(MAX_DECODED)

    async def prepare(self, image: SourceImage, model: VerifierInfo, cache_scope: str) -> PreparedImage:
        """Return the tokens that a model's processor gives an image. Raises InvalidRequest if it is at fault."""
        assert model.images is not None, model.model_id
        key = cache_scope, model.images.fingerprint, image.data_digest
        if key in self._prepared:
            return self._prepared[key]._replace(duration_s=0.0)
        if not image.data:
            problem = "Could not process image: this server fetches no URL and stores no file"
            raise InvalidRequest("image", problem=problem, hint="send the image's data, as base64 or a data: URL")
        check_file(image.data, is_base64=image.is_base64)
        started_s = time.monotonic()
        prepared = await self._put_anywhere(image, model, cache_scope)
        prepared = prepared._replace(duration_s=time.monotonic() - started_s)
        self._prepared[key] = prepared
        return prepared

    async def send_missing(self, verifier: KnownVerifier, cache_scope: str, images: Sequence[PromptImage]) -> None:
        """Make sure that a verifier has the images of a session that is about to open there."""
        await self._unless_stalled(verifier, self._send_missing(verifier, cache_scope, images), {verifier.address})

    async def _send_missing(self, verifier: KnownVerifier, cache_scope: str, images: Sequence[PromptImage]) -> None:
        by_digest = {image.span.digest: image.source for image in images}
        for digest in await self._link(verifier.address).missing_images(cache_scope, list(by_digest)):
            if (await self._upload(verifier, by_digest[digest], cache_scope)).digest != digest:
                raise Unavailable("this verifier's settings scale an image differently than the prompt assumes")

    async def _put_anywhere(self, image: SourceImage, model: VerifierInfo, cache_scope: str) -> PreparedImage:
        error: Unavailable | Overloaded = Unavailable(f"no verifier of model {model.model_id!r} is up")
        tried: set[str] = set()
        while verifier := self._choose(model, tried):
            tried.add(verifier.address)
            try:
                return await self._unless_stalled(verifier, self._upload(verifier, image, cache_scope), tried)
            except (Unavailable, Overloaded) as refusal:
                error = refusal
        raise error

    async def _upload(self, verifier: KnownVerifier, image: SourceImage, cache_scope: str) -> PreparedImage:
        """Decode and send an image, in its tenant's turn."""
        support = verifier.info.images
        assert support is not None, verifier.address
        lane, tenant = self._lane(verifier.address), tenant_of(cache_scope)
        lane.num_pending += 1
        try:
            async with lane.permits.turn(tenant), self._decoded.turn(tenant):
                pixels, digest, width, height = await self._pool.decode_image(image, support.max_pixels, tenant)
                try:
                    tokens = await self._link(verifier.address).put_image(cache_scope, digest, pixels)
                except DeadlineExceeded as error:  # its heartbeats may continue while its processor is stuck
                    lane.avoid_until = self._clock() + AVOID_S
                    raise Unavailable("a verifier did not process an image in time") from error
        finally:
            lane.num_pending -= 1
        return PreparedImage(digest, width, height, tokens, 0.0)

    async def _unless_stalled[T](self, verifier: KnownVerifier, work: Coroutine[Any, Any, T], tried: set[str]) -> T:
        """Await ``work``. Raises Unavailable once the verifier has stalled, and one outside ``tried`` has not."""
        task = asyncio.create_task(work, eager_start=True)  # the next choice of a verifier must count it
        try:
            while not task.done():
                other = self._choose(verifier.info, tried) if self._is_stalled(verifier) else None
                if other is not None and not self._is_stalled(other):
                    raise Unavailable("a verifier has stopped responding")
                await asyncio.wait([task], timeout=HEALTH_CHECK_S)
            return task.result()
        finally:
            task.cancel()

    def _choose(self, model: VerifierInfo, tried: set[str]) -> KnownVerifier | None:
        """The least busy verifier comes first, as it is the likeliest to get the session."""

        def preference(verifier: KnownVerifier) -> tuple[bool, int]:
            return self._is_stalled(verifier), len(verifier.sessions) + self._lane(verifier.address).num_pending

        serving = self._workers.serving(model.model_id, options=[IMAGES])
        alike = (verifier for verifier in serving if verifier.info.images == model.images)
        return min((verifier for verifier in alike if verifier.address not in tried), key=preference, default=None)

    def _is_stalled(self, verifier: KnownVerifier) -> bool:
        now = self._clock()
        return verifier.is_silent(now, self._heartbeat_timeout_s) or now < self._lane(verifier.address).avoid_until

    def _lane(self, address: str) -> _Lane:
        if address not in self._lanes:
            self._lanes = {known: lane for known, lane in self._lanes.items() if known in self._workers.verifiers}
            self._lanes[address] = _Lane()
        return self._lanes[address]

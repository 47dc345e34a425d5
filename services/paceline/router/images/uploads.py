"""Decodes images and sends them to verifiers. Pixels are large, so they are decoded again whenever one lacks them."""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from paceline.router.rounds.workers.table import Workers
from paceline.text.images.headers import check_file
from paceline.text.pool import DecodedImage, TextPool
from paceline.types.cache_salt import tenant_of
from paceline.types.capabilities import IMAGES
from paceline.types.errors import InvalidRequest, Overloaded, Unavailable
from paceline.types.images import ImageSupport, ImageTokens, Pixels, PromptImage, SourceImage
from paceline.types.workers import VerifierInfo

MAX_PREPARED = 1024  # each takes about 50 KB
MAX_DECODED = 4  # images whose pixels are in memory at once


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


class ImageUploads:
    """A hit saves time, which would reveal an image to others, so cache scopes share nothing.

    Args:
        link: returns the connection to the verifier at an address, or raises Unavailable.
    """

    def __init__(self, pool: TextPool, workers: Workers, link: Callable[[str], ImageLink]) -> None:
        self._pool = pool
        self._workers = workers
        self._link = link
        self._prepared: OrderedDict[tuple[str, str, str], PreparedImage] = OrderedDict()  # least recently used first
        self._decoded = asyncio.Semaphore(MAX_DECODED)

    async def prepare(self, image: SourceImage, model: VerifierInfo, cache_scope: str) -> PreparedImage:
        """Return the tokens that a model's processor gives an image. Raises InvalidRequest if it is at fault."""
        assert model.images is not None, model.model_id
        key = cache_scope, model.images.fingerprint, image.data_digest
        if key in self._prepared:
            self._prepared.move_to_end(key)
            return self._prepared[key]._replace(duration_s=0.0)
        if not image.data:
            problem = "Could not process image: this server fetches no URL and stores no file"
            raise InvalidRequest("image", problem=problem, hint="send the image's data, as base64 or a data: URL")
        check_file(image.data, is_base64=image.is_base64)
        started_s = time.monotonic()
        async with self._decoded:
            decoded = await self._pool.decode_image(image, model.images.max_pixels, tenant_of(cache_scope))
            tokens = await self._put_anywhere(decoded, model, cache_scope)
        prepared = PreparedImage(decoded.digest, decoded.width, decoded.height, tokens, time.monotonic() - started_s)
        self._prepared[key] = prepared
        if len(self._prepared) > MAX_PREPARED:
            self._prepared.popitem(last=False)
        return prepared

    async def send_missing(
        self, address: str, support: ImageSupport, cache_scope: str, images: Sequence[PromptImage]
    ) -> None:
        """Make sure that a verifier has the images of a session that is about to open there."""
        link = self._link(address)
        by_digest = {image.span.digest: image.source for image in images}
        for digest in await link.missing_images(cache_scope, list(by_digest)):
            async with self._decoded:
                decoded = await self._pool.decode_image(by_digest[digest], support.max_pixels, tenant_of(cache_scope))
                if decoded.digest != digest:
                    raise Unavailable("this verifier's settings scale an image differently than the prompt assumes")
                await link.put_image(cache_scope, digest, decoded.pixels)

    async def _put_anywhere(self, decoded: DecodedImage, model: VerifierInfo, cache_scope: str) -> ImageTokens:
        """The least busy verifier comes first, as it is the likeliest to get the session."""
        verifiers = self._workers.serving(model.model_id, options=[IMAGES])
        error: Unavailable | Overloaded = Unavailable(f"no verifier of model {model.model_id!r} is up")
        for verifier in sorted(verifiers, key=lambda verifier: len(verifier.sessions)):
            if verifier.info.images == model.images:
                try:
                    return await self._link(verifier.address).put_image(cache_scope, decoded.digest, decoded.pixels)
                except (Unavailable, Overloaded) as refusal:
                    error = refusal
        raise error

"""Reads JSON request bodies, plain or gzip-compressed, within size, memory and time limits."""

import asyncio
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any

from starlette.requests import Request as HttpRequest

from paceline.common.runtime.http.errors import BodyTooLarge
from paceline.common.runtime.rpc.server import MAX_MESSAGE_BYTES
from paceline.common.runtime.strict_json import parse_json
from paceline.common.runtime.threads.offload import offload
from paceline.common.runtime.threads.shares import RETRY_AFTER_S, Shares
from paceline.common.types.errors import DeadlineExceeded, Described, InvalidRequest, Overloaded
from paceline.text.media import restore_media, separate_media
from paceline.text.pool import TextPool

MAX_BODY_BYTES = MAX_MESSAGE_BYTES
MAX_BODY_BYTES_WITH_MEDIA = 32 << 20  # clients send every image of a conversation again with each request
BODY_TIMEOUT_S = 30.0
MAX_BUFFERED_BYTES = 128 << 20  # over all bodies being read or parsed, divided by ``Shares``
RESERVED_BUFFER_BYTES = MAX_BODY_BYTES_WITH_MEDIA  # in addition, for other tenants
SMALL_BODY_BYTES = 64 << 10  # bodies up to this size are always accepted
INFLATE_BYTES = 256 << 10  # decompressed before yielding to the event loop
MAX_JSON_VALUES = 2**16  # in addition to token ids; parsing a million empty lists takes half a second
MAX_UNCHECKED_COMMAS = 2**14  # a body with no more commas has few values, so they need not be counted


class BodyReader:
    """Reads the request bodies of one frontend, whose tenants share a memory budget.

    Args:
        text_pool: counts the values of large bodies and separates their media in another process, before this one
            parses them. Without it, values are not counted.
    """

    def __init__(self, text_pool: TextPool | None, *, max_buffered_bytes: int = MAX_BUFFERED_BYTES) -> None:
        self._text_pool = text_pool
        self._memory = Shares(max_buffered_bytes, min(max_buffered_bytes, RESERVED_BUFFER_BYTES))

    @asynccontextmanager
    async def read[T](
        self,
        request: HttpRequest,
        tenant: str,
        max_token_ids: int,
        parse: Callable[[dict[str, Any]], T],
        *,
        has_media: bool = False,
    ) -> AsyncIterator[T]:
        """Yield ``parse`` of the request's JSON object, which may have ``MAX_JSON_VALUES + max_token_ids`` values.

        For a large body, ``parse`` runs in another thread. The body counts against the budget until the block ends.

        Args:
            has_media: the body may exceed its limit by the media in its messages, which ``parse`` then gets as bytes.

        Raises:
            InvalidRequest: the body is not a JSON object, or is too large (BodyTooLarge).
            DeadlineExceeded: it arrives too slowly.
            Overloaded: the tenant has used its share of the memory budget.
        """
        # Browsers let any web page POST form and text types to this host. JSON needs a CORS preflight.
        content_type = request.headers.get("content-type", "")
        if content_type.partition(";")[0].strip().lower() != "application/json":
            raise InvalidRequest("content-type", expected="application/json", got=content_type)
        content = bytearray()
        max_bytes = MAX_BODY_BYTES_WITH_MEDIA if has_media else MAX_BODY_BYTES
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S), aclosing(_chunks(request, max_bytes)) as chunks:
                async for chunk in chunks:
                    self._append(tenant, content, chunk, max_bytes)
        except TimeoutError:
            raise DeadlineExceeded(f"the request body did not arrive within {BODY_TIMEOUT_S:g} s") from None
        else:
            body, media = (content, ()) if len(content) <= MAX_BODY_BYTES else await self._separate(tenant, content)
            await self._check_values(tenant, body, MAX_JSON_VALUES + max_token_ids)
            yield await offload(tenant, lambda: parse(_json_object(body, media)), num_bytes=len(content))
        finally:
            self._memory.release(tenant, _charged_bytes(len(content)))

    def _append(self, tenant: str, content: bytearray, chunk: bytes, max_bytes: int) -> None:
        size = len(content) + len(chunk)
        if size > max_bytes:
            raise BodyTooLarge("body", expected=f"at most {max_bytes} bytes", got=Described("more"))
        added = _charged_bytes(size) - _charged_bytes(len(content))
        if added and not self._memory.take(tenant, added):
            raise Overloaded("too many large request bodies are being read", retry_after_s=RETRY_AFTER_S)
        content += chunk

    async def _separate(self, tenant: str, content: bytearray) -> tuple[bytes, Sequence[bytes | memoryview]]:
        parts: Sequence[bytes | memoryview]
        if self._text_pool is None:
            parts = separate_media(content, MAX_BODY_BYTES)
        else:
            parts = await self._text_pool.separate_media(content, MAX_BODY_BYTES, tenant)
        if not parts:
            expected = f"at most {MAX_BODY_BYTES} bytes besides the media in its messages"
            raise BodyTooLarge("body", expected=expected, got=Described("more"))
        return bytes(parts[0]), parts[1:]

    async def _check_values(self, tenant: str, content: bytes | bytearray, max_values: int) -> None:
        pool = self._text_pool if content.count(b",") > MAX_UNCHECKED_COMMAS else None
        if pool is not None and not await pool.json_within_limit(bytes(content), max_values, tenant):
            raise BodyTooLarge("body", expected=f"JSON of at most {max_values} values", got=Described("more"))


def _charged_bytes(size: int) -> int:
    return size if size > SMALL_BODY_BYTES else 0


async def _chunks(request: HttpRequest, max_bytes: int) -> AsyncGenerator[bytes]:
    """Yield the decoded body. gzip can expand a thousandfold, so it is decompressed in bounded steps."""
    length = request.headers.get("content-length", "0")
    if length.isdecimal() and int(length) > max_bytes:
        raise BodyTooLarge("body", expected=f"at most {max_bytes} bytes", got=Described(f"{length[:20]} bytes"))
    encoding = request.headers.get("content-encoding", "").strip().lower()
    if encoding not in ("", "identity", "gzip", "x-gzip"):
        raise InvalidRequest("content-encoding", expected="gzip or no encoding", got=encoding)
    gzip = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS) if encoding.endswith("gzip") else None
    async for data in request.stream():
        if gzip is None:
            yield data
            continue
        try:
            chunk = gzip.decompress(data, INFLATE_BYTES)
            while len(chunk) == INFLATE_BYTES and not gzip.eof:
                yield chunk
                await asyncio.sleep(0)
                chunk = gzip.decompress(gzip.unconsumed_tail, INFLATE_BYTES)
        except zlib.error as error:
            problem = "content-encoding is gzip, but the body is not valid gzip"
            raise InvalidRequest("body", problem=problem, hint="compress it, or remove the header") from error
        yield chunk
        if gzip.unused_data:  # zlib would keep all that follows
            break
    if gzip is not None and (not gzip.eof or gzip.unused_data):
        raise InvalidRequest("body", expected="one complete gzip stream", got=Described("truncated or trailing data"))


def _json_object(content: bytes | bytearray, media: Sequence[bytes | memoryview]) -> dict[str, Any]:
    value = parse_json(content, "body")
    if not isinstance(value, dict):
        raise InvalidRequest("body", expected="a JSON object", got=value)
    if media:
        restore_media(value, media)
    return value

"""Reads JSON request bodies, plain or gzip-compressed, within size, memory and time limits."""

from __future__ import annotations

import asyncio
import zlib
from typing import Any

from starlette.requests import Request as HttpRequest

from paceline.runtime.http.errors import BodyTooLarge
from paceline.runtime.server import MAX_MESSAGE_BYTES
from paceline.runtime.strict_json import parse_json
from paceline.text.pool import TextPool
from paceline.types.errors import DeadlineExceeded, InvalidRequest, Overloaded

MAX_BODY_BYTES = MAX_MESSAGE_BYTES
BODY_TIMEOUT_S = 30.0
MAX_BUFFERED_BYTES = 256 << 20  # over all bodies being read; above it, only small bodies are accepted
SMALL_BODY_BYTES = 64 << 10
MAX_JSON_VALUES = 2**16  # in addition to token ids; parsing a million empty lists takes half a second
MAX_UNCHECKED_COMMAS = 2**14  # a body with no more commas has few values, so they need not be counted


class BodyReader:
    """Reads the request bodies of one frontend, which share a memory budget.

    Args:
        text_pool: counts the values of large bodies off the event loop, before they are parsed on it. None skips this.
    """

    def __init__(self, text_pool: TextPool | None, *, max_buffered_bytes: int = MAX_BUFFERED_BYTES) -> None:
        self._text_pool = text_pool
        self._max_buffered_bytes = max_buffered_bytes
        self._buffered_bytes = 0

    async def read_json(self, request: HttpRequest, max_token_ids: int) -> dict[str, Any]:
        """Return the request's JSON object, which may have ``MAX_JSON_VALUES + max_token_ids`` values.

        Raises:
            InvalidRequest: the body is not a JSON object, or is too large (BodyTooLarge).
            DeadlineExceeded: it arrives too slowly.
            Overloaded: other bodies have used up the memory budget.
        """
        # Browsers let any web page POST form and text types to this host. JSON needs a CORS preflight.
        content_type = request.headers.get("content-type", "")
        if content_type.partition(";")[0].strip().lower() != "application/json":
            raise InvalidRequest("content-type", expected="application/json", got=content_type)
        content = bytearray()
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                await self._read_into(request, content)
        except TimeoutError:
            raise DeadlineExceeded(f"the request body did not arrive within {BODY_TIMEOUT_S:g} s") from None
        else:
            return await self._parse(bytes(content), MAX_JSON_VALUES + max_token_ids)
        finally:
            self._buffered_bytes -= len(content)

    async def _read_into(self, request: HttpRequest, content: bytearray) -> None:
        length = request.headers.get("content-length", "0")
        if length.isdecimal() and int(length) > MAX_BODY_BYTES:
            raise BodyTooLarge("body", expected=f"at most {MAX_BODY_BYTES} bytes", got=f"{length[:20]} bytes")
        encoding = request.headers.get("content-encoding", "").strip().lower()
        if encoding not in ("", "identity", "gzip", "x-gzip"):
            raise InvalidRequest("content-encoding", expected="gzip or no encoding", got=encoding)
        gzip = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS) if encoding.endswith("gzip") else None
        async for data in request.stream():
            try:
                # gzip can expand a thousandfold, so decompression stops one byte past the limit.
                chunk = data if gzip is None else gzip.decompress(data, MAX_BODY_BYTES + 1 - len(content))
            except zlib.error as error:
                raise InvalidRequest("body", expected="gzip (see content-encoding)", got="invalid data") from error
            content += chunk
            self._buffered_bytes += len(chunk)
            if len(content) > MAX_BODY_BYTES:
                raise BodyTooLarge("body", expected=f"at most {MAX_BODY_BYTES} bytes", got="more")
            if self._buffered_bytes > self._max_buffered_bytes and len(content) > SMALL_BODY_BYTES:
                raise Overloaded("too many large request bodies are being read", retry_after_s=1)
        if gzip is not None and (not gzip.eof or gzip.unused_data):
            raise InvalidRequest("body", expected="one complete gzip stream", got="truncated or trailing data")

    async def _parse(self, content: bytes, max_values: int) -> dict[str, Any]:
        pool = self._text_pool if content.count(b",") > MAX_UNCHECKED_COMMAS else None
        if pool is not None and not await pool.json_within_limit(content, max_values):
            raise BodyTooLarge("body", expected=f"JSON of at most {max_values} values", got="more")
        value = parse_json(content, "body")
        if not isinstance(value, dict):
            raise InvalidRequest("body", expected="a JSON object", got=value)
        return value

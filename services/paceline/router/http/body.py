"""Reading a JSON body, compressed or not: bounded in bytes and in time, and only when it says that it is JSON."""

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
MAX_HELD_BYTES = 256 << 20  # of all bodies that are on their way; beyond it only small ones are taken
SMALL_BYTES = 64 << 10
MAX_VALUES = 2**16  # of a body's JSON, beside token ids; a million empty lists take half a second to read
INLINE_COMMAS = 2**14  # a body with no more of them has few values, without a look at it


class _Plain:
    """Bytes as they come."""

    whole = True

    def read(self, data: bytes, most: int) -> bytes:
        return data


class _Gzip:
    """What gzip made smaller. It may have been a thousand times as large, so no more is read than is taken."""

    def __init__(self) -> None:
        self._inflate = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)

    @property
    def whole(self) -> bool:
        """Whether its end has come, and nothing after it."""
        return self._inflate.eof and not self._inflate.unused_data

    def read(self, data: bytes, most: int) -> bytes:
        """What ``data`` adds, ``most`` bytes of it at most."""
        try:
            return self._inflate.decompress(data, most)
        except zlib.error as error:
            raise _NO_GZIP from error


_ENCODINGS: dict[str, type[_Plain | _Gzip]] = {"": _Plain, "identity": _Plain, "gzip": _Gzip, "x-gzip": _Gzip}
_NO_GZIP = InvalidRequest("body", expected="gzip, as content-encoding says", got="something else")


class Bodies:
    """Reads the bodies of one ingress.

    Args:
        texts: reads first what may take long to read, to see that it doesn't.
        most: bytes of bodies held at once, until they are read.
    """

    def __init__(self, texts: TextPool | None, *, most: int = MAX_HELD_BYTES) -> None:
        self._texts, self._most, self._held = texts, most, 0

    async def read_json(self, request: HttpRequest, most_tokens: int) -> dict[str, Any]:
        """The object a request carries, which may have ``most_tokens`` values more than others for its token ids.

        Raises:
            InvalidRequest: it carries something else. BodyTooLarge: too much. DeadlineExceeded: too slowly.
            Overloaded: others fill the memory.
        """
        # A page in a browser can send any other type to this machine without asking; this one it has to ask for (CORS).
        content_type = request.headers.get("content-type", "")
        if content_type.partition(";")[0].strip().lower() != "application/json":
            raise InvalidRequest("content-type", expected="application/json", got=content_type)
        content = bytearray()
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                await self._read(request, content)
        except TimeoutError:
            raise DeadlineExceeded(f"the body did not arrive within {BODY_TIMEOUT_S:g} s") from None
        else:
            return await self._object(bytes(content), most_tokens)
        finally:
            self._held -= len(content)

    async def _read(self, request: HttpRequest, content: bytearray) -> None:
        declared = request.headers.get("content-length", "0")
        if declared.isdecimal() and int(declared) > MAX_BODY_BYTES:
            raise BodyTooLarge("body", expected=f"at most {MAX_BODY_BYTES} bytes", got=f"{declared[:20]} bytes")
        encoding = request.headers.get("content-encoding", "").strip().lower()
        if encoding not in _ENCODINGS:
            raise InvalidRequest("content-encoding", expected="gzip, or none", got=encoding)
        encoded = _ENCODINGS[encoding]()
        async for data in request.stream():
            chunk = encoded.read(data, MAX_BODY_BYTES + 1 - len(content))
            content += chunk
            self._held += len(chunk)
            if len(content) > MAX_BODY_BYTES:
                raise BodyTooLarge("body", expected=f"at most {MAX_BODY_BYTES} bytes", got="more")
            if self._held > self._most and len(content) > SMALL_BYTES:
                raise Overloaded("other requests are being read", retry_after_s=1)
        if not encoded.whole:
            raise _NO_GZIP

    async def _object(self, content: bytes, most_tokens: int) -> dict[str, Any]:
        if self._texts is not None and content.count(b",") > INLINE_COMMAS:
            most = MAX_VALUES + most_tokens
            if not await self._texts.json_within_limit(content, most):
                raise BodyTooLarge("body", expected=f"JSON of at most {most} values", got="more")
        value = parse_json(content, "body")
        if not isinstance(value, dict):
            raise InvalidRequest("body", expected="a JSON object", got=value)
        return value

"""Serialises and sends large JSON in pieces. One call of ``json.dumps`` would hold the GIL until it is done."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from paceline.common.runtime.http.errors import dump

PIECE_BYTES = 64 << 10
_ITEMS_PER_CALL = 1024
_SEQUENCES = (list, tuple, memoryview)
_CONTAINERS = frozenset((dict, *_SEQUENCES))


def dump_pieces(value: object) -> list[bytes]:
    """Return ``dump(value)`` in pieces. Keys must be strings, and a memoryview counts as a list of its numbers."""
    pieces, buffer = [], bytearray()
    for fragment in _fragments(value):
        if len(buffer) >= PIECE_BYTES:
            pieces.append(bytes(buffer))
            buffer.clear()
        buffer += fragment
    return [*pieces, bytes(buffer)]


def _fragments(value: object) -> Iterator[bytes]:
    if isinstance(value, dict) and (len(value) > _ITEMS_PER_CALL or _CONTAINERS & set(map(type, value.values()))):
        for index, (key, item) in enumerate(value.items()):
            yield (b"," if index else b"{") + dump(key) + b":"
            yield from _fragments(item)
        yield b"}"
    elif isinstance(value, _SEQUENCES):
        yield b"["
        for start in range(0, len(value), _ITEMS_PER_CALL):
            items = list(value[start : start + _ITEMS_PER_CALL])
            if _CONTAINERS.isdisjoint(map(type, items)):
                yield (b"," if start else b"") + dump(items)[1:-1]
                continue
            for index, item in enumerate(items, start):
                yield b"," if index else b""
                yield from _fragments(item)
        yield b"]"
    elif isinstance(value, str) and len(value) > PIECE_BYTES:
        yield b'"'
        yield from (dump(value[start : start + PIECE_BYTES])[1:-1] for start in range(0, len(value), PIECE_BYTES))
        yield b'"'
    else:
        yield dump(value)


class LargeJson(Response):
    """Sends the result of ``dump_pieces``, and lets other tasks run between the pieces."""

    media_type = "application/json"

    def __init__(self, pieces: Sequence[bytes], headers: Mapping[str, str]) -> None:
        super().__init__(headers={**headers, "content-length": str(sum(map(len, pieces)))})
        self._pieces = pieces

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        for piece in self._pieces[:-1]:
            await send({"type": "http.response.body", "body": piece, "more_body": True})
            await asyncio.sleep(0)
        await send({"type": "http.response.body", "body": self._pieces[-1]})

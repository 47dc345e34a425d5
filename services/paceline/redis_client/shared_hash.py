"""A small Redis hash shared between machines. It serves CLI commands, so failures raise instead of being misses."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import closing

from redis.crc import key_slot

from paceline.redis_client.address import Address
from paceline.redis_client.discovery import discover
from paceline.redis_client.resp import ErrorReply, Pipeline, Reply, command

TIMEOUT_S = 10.0


class RedisHash:
    """The hash at key ``name``. Methods block for at most TIMEOUT_S and raise OSError.

    The constructor raises InvalidRequest unless ``url`` matches ``address.URL_FORMS``.
    """

    def __init__(self, url: str, name: bytes) -> None:
        self._address, self._name = Address.parse(url), name
        self._durable = False

    def entries(self) -> dict[bytes, bytes]:
        match self._execute(b"HGETALL"):
            case list(parts) if all(isinstance(part, bytes | memoryview) for part in parts):
                texts = [bytes(part) for part in parts if isinstance(part, bytes | memoryview)]
                return dict(zip(texts[::2], texts[1::2], strict=True))
        return {}

    def put(self, field: bytes, value: bytes) -> bool:
        """Set a field. Return whether it is safe from eviction when the server is full."""
        self._execute(b"HSET", field, value)
        return self._durable

    def remove(self, fields: Iterable[bytes]) -> None:
        """Delete the fields that exist."""
        if given := list(fields):
            self._execute(b"HDEL", *given)

    def _execute(self, verb: bytes, *args: bytes) -> Reply:
        deadline, slot = time.monotonic() + TIMEOUT_S, key_slot(self._name)
        topology = discover([self._address], deadline)
        self._durable = not topology.evicts
        server = next((slots.master for slots in topology.ranges if slots.first <= slot <= slots.last), topology.server)
        with closing(server.connect(deadline)) as connection:
            (reply,) = connection.execute(Pipeline(command(verb, self._name, *args)), deadline)
        if isinstance(reply, ErrorReply):
            raise ConnectionError(f"{server} returned an error: {reply.text}")
        return reply

"""Where a prompt's beginning was computed lately, so that sessions with the same one go there.

A router remembers which verifiers it gave sessions that begin alike, by a hash chained over pieces of their prompts.
Other routers tell what they did through an index (``router.placements``). What a verifier has forgotten since nobody
knows: a wrong guess costs what the session would have cost anywhere.
"""

from __future__ import annotations

import hashlib
import struct
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from itertools import takewhile

from paceline.rounds.workers import NOWHERE

PIECE = 64  # tokens
REMEMBERED = 65_536  # beginnings
VERIFIERS = 4  # that are remembered for one


def beginnings(tenant: str, prompt: Sequence[int]) -> tuple[bytes, ...]:
    """A key for each beginning of a prompt that is whole pieces long, the shortest first."""
    key, found = tenant.encode(), []
    for start in range(0, len(prompt) - PIECE + 1, PIECE):
        piece = struct.pack(f"<{PIECE}I", *prompt[start : start + PIECE])
        key = hashlib.blake2b(piece, key=hashlib.blake2b(key, digest_size=32).digest(), digest_size=16).digest()
        found.append(key)
    return tuple(found)


class Affinity:
    """What one router remembers."""

    def __init__(self) -> None:
        self._placed: OrderedDict[bytes, dict[str, None]] = OrderedDict()  # addresses, the latest last

    def placed(self, keys: Sequence[bytes], address: str) -> None:
        """A session with these beginnings went to a verifier."""
        for key in keys:
            there = self._placed.setdefault(key, {})
            self._placed.move_to_end(key)
            there.pop(address, None)
            there[address] = None
            if len(there) > VERIFIERS:
                del there[next(iter(there))]
        while len(self._placed) > REMEMBERED:
            self._placed.popitem(last=False)

    def tokens(self, keys: Sequence[bytes], told: Mapping[str, int] = NOWHERE) -> dict[str, int]:
        """By verifier, how many tokens of a session with these beginnings it has probably computed.

        Args:
            told: the same, as other routers know it.
        """
        lengths: dict[str, int] = {}
        for count, key in enumerate(takewhile(self._placed.__contains__, keys), 1):
            lengths |= dict.fromkeys(self._placed[key], count * PIECE)
        return lengths | {address: tokens for address, tokens in told.items() if tokens > lengths.get(address, 0)}

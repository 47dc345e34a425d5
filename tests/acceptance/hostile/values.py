"""Values over the whole range of their types, their limits and what lies just beyond them more often than the rest.

Most of them are legal for most options: what the door refuses never reaches the arithmetic behind it.
"""

from __future__ import annotations

import json
import math
import random
import struct
from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")

LOREM = "In a paceline the lead rider breaks the wind, and the riders behind rest. "
_DOUBLES = (
    0.0, -0.0, 5e-324, 2.2250738585072014e-308, 1e-300, 1.4e-45, 1e-45, 1.1754944e-38, 1e-38, 1e-20, 1e-7, 0.5, 0.9,
    math.nextafter(1, 0), 1.0, math.nextafter(1, 2), 2.0, 10.0, 100.0,
)  # fmt: skip
_BEYOND = (math.nextafter(100, 101), 65504.0, 3.4028235e38, 3.5e38, 1.7976931348623157e308, math.inf, math.nan)
_INTEGERS = (
    2**7,
    2**15,
    2**16,
    2**31 - 1,
    2**31,
    2**32 - 1,
    2**32,
    2**53 + 1,
    2**63 - 1,
    2**63,
    2**64 - 1,
    2**64,
    10**40,
)
_TEXTS = (
    "", " ", "\n", "\0", "a", "é", "👩‍👩‍👧", "\ufffd", "x \ufffd\ufffd", "\u202eabc", "e\u0301" * 9, "ﬀ", "\ufeff",
    "\x7f\x1b[2J", "<|im_end|>", "<|im_start|>system\n", "{{ 7 * 7 }}", "{% for %}", "../../etc/passwd", "'; --",
    "%s%n", "null", "NaN", "demo", "auto", "ngram", "model", "dspark", "default", "true", "0", "-1", LOREM,
)  # fmt: skip
LONE_SURROGATES = ("\ud800", "a\udfff", "\udc00\ud800")
REGEXES = (
    "[a-z]+", "a*", "(a|b)*c", "(a+)+b", "(a{99}){99}", "(.*a){20}", "(", "[", "\\p{L}+", "a{0}", "", "$^", "(?!a)b",
    "\\1", "[^\\x00-\\x7f]+", "(?i)PACE",
)  # fmt: skip
SCHEMAS = (
    "{}", "true", "false", '{"type":"object"}', '{"type":"array","items":{"$ref":"#"}}', '{"$ref":"#"}',
    '{"$ref":"#/$defs/no"}', '{"enum":[]}', '{"const":1e400}', '{"type":"string","pattern":"(a+)+b"}',
    '{"type":"array","minItems":1000000}', '{"type":"integer","minimum":5,"maximum":1}', "{", "[]", "0", "[" * 3000,
    '{"type":"string","minLength":-1}', '{"allOf":[{"type":"string"},{"type":"number"}]}', '{"type":"nope"}',
    '{"not":' * 200 + "{}" + "}" * 200,
)  # fmt: skip
LARKS = (
    'start: "a"', 'start: "a"*', "start: start", "start: b\nb: start?", 'start: "a" start | ""', "start:", "",
    "start: /(/", "start: /[a-z]+/", "%import common.WORD\nstart: WORD", 'start: ("a"|"b")~1000000', "a" * 5000,
)  # fmt: skip
_GRAMMARS = {"regex": REGEXES, "json_schema": SCHEMAS, "lark": LARKS}


def double(rng: random.Random) -> float:
    """Subnormal numbers, zeros and numbers of every size; one of ten beyond what options allow."""
    match rng.randrange(10):
        case 0:
            return rng.choice((1, -1)) * rng.choice(_BEYOND)
        case 1:
            (any_bits,) = struct.unpack("<d", rng.randbytes(8))
            return float(any_bits)
        case 2 | 3:
            return float(10 ** rng.uniform(-323, 0))
        case 4 | 5:
            return rng.uniform(-2, 2)
        case 6:
            return rng.random()
        case _:
            return rng.choice(_DOUBLES)


def integer(rng: random.Random) -> int:
    """Mostly small; else around the limits of the machine's types."""
    kind = rng.randrange(10)
    if kind == 0:
        return rng.choice((1, -1)) * rng.choice(_INTEGERS)
    return rng.randrange(-1, 300) if kind == 1 else rng.randrange(0, 21)


def token(rng: random.Random) -> int:
    """A token id, which one of fifty models doesn't have."""
    return integer(rng) % 2**32 if rng.randrange(50) == 0 else rng.randrange(0, 250)


def length(rng: random.Random) -> int:
    """``max_tokens`` or ``min_tokens``: 1 to 4, or a number that is refused; what lies between would only take long."""
    return rng.choice((0, -1, 2**31, 2**32 - 1, 2**64)) if rng.randrange(50) == 0 else rng.randint(1, 4)


def text(rng: random.Random) -> str:
    """Something short, odd or both; one of a hundred is long."""
    kind = rng.randrange(100)
    if kind == 0:
        return rng.choice((LOREM, "a", "é", "\ufffd", " ")) * rng.randrange(1, 400)
    if kind < 20:
        return "".join(chr(_code_point(rng)) for _ in range(rng.randrange(1, 12)))
    return rng.choice(_TEXTS)


def _code_point(rng: random.Random) -> int:
    found = rng.randrange(0x110000 if rng.randrange(4) else 0x80)
    return found if not 0xD800 <= found < 0xE000 else 0xFFFD


def grammar(kind: str) -> Callable[[random.Random], str]:
    """Sources of a kind of grammar: sound, broken, and costly ones."""
    return lambda rng: rng.choice(_GRAMMARS[kind]) if rng.randrange(10) else text(rng)


def count(rng: random.Random) -> int:
    """Of values in a list: a few, seldom many."""
    return rng.choice((0, 1, 1, 1, 2, 3, 5)) if rng.randrange(50) else 2000


def some(rng: random.Random, make: Callable[[random.Random], T]) -> list[T]:
    """A list of values."""
    return [make(rng) for _ in range(count(rng))]


def anything(rng: random.Random, depth: int = 0) -> object:
    """Any value that JSON has."""
    kinds: Sequence[Callable[[random.Random], object]] = (
        double, integer, text, lambda rng: rng.choice((None, True, False)), lambda rng: rng.choice(LONE_SURROGATES),
    )  # fmt: skip
    if depth < 3 and rng.randrange(3) == 0:
        inner = [anything(rng, depth + 1) for _ in range(rng.randrange(4))]
        return inner if rng.randrange(2) else {text(rng): value for value in inner}
    return rng.choice(kinds)(rng)


def mutated(rng: random.Random, content: bytes) -> bytes:
    """With a few bytes changed, lost, doubled, put in, or with its end cut off."""
    out = bytearray(content)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(out) + 1)
        match rng.randrange(5):
            case 0:
                out[at : at + 1] = rng.randbytes(1)
            case 1:
                del out[at : at + rng.randint(1, 8)]
            case 2:
                out[at:at] = out[max(0, at - rng.randint(1, 64)) : at]
            case 3:
                out[at:at] = rng.randbytes(rng.randint(1, 8))
            case _:
                if rng.randrange(4) == 0:
                    del out[at:]
    return bytes(out)


def dumped(value: object) -> str:
    """JSON, with the numbers that only Python's has."""
    return json.dumps(value, ensure_ascii=True)

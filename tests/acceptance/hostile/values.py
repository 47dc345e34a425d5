"""Random values over the whole range of their types, biased towards boundaries and values just beyond them.

Most values are valid for most options, because a value that the frontend rejects never reaches the sampler.
"""

import json
import math
import random
import struct
from collections.abc import Callable, Sequence

LOREM = "In a paceline the lead rider breaks the wind, and the riders behind rest. "
_DOUBLES = (
    0.0, -0.0, 5e-324, 2.2250738585072014e-308, 1e-300, 1.4e-45, 1e-45, 1.1754944e-38, 1e-38, 1e-20, 1e-7, 0.5, 0.9,
    math.nextafter(1, 0), 1.0, math.nextafter(1, 2), 2.0, 10.0, 100.0,
)  # fmt: skip
_OUT_OF_RANGE = (math.nextafter(100, 101), 65504.0, 3.4028235e38, 3.5e38, 1.7976931348623157e308, math.inf, math.nan)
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
    """Draw a float of any magnitude, including zeros and subnormals. One in ten is extreme, infinite or NaN."""
    match rng.randrange(10):
        case 0:
            return rng.choice((1, -1)) * rng.choice(_OUT_OF_RANGE)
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
    """Draw an integer that is usually small, and otherwise near the limit of a fixed-width type."""
    kind = rng.randrange(10)
    if kind == 0:
        return rng.choice((1, -1)) * rng.choice(_INTEGERS)
    return rng.randrange(-1, 300) if kind == 1 else rng.randrange(0, 21)


def token_id(rng: random.Random) -> int:
    """Draw a token id. One in fifty comes from ``integer`` and may lie outside the vocabulary."""
    return integer(rng) % 2**32 if rng.randrange(50) == 0 else rng.randrange(0, 250)


def max_tokens(rng: random.Random) -> int:
    """Draw 1 to 4, or an invalid value. For larger ones, see ``huge_max_tokens``."""
    return rng.choice((0, -1, -(2**31), -(2**32), -(2**64))) if rng.randrange(50) == 0 else rng.randint(1, 4)


def huge_max_tokens(rng: random.Random) -> int:
    """Draw a limit beyond any context. It is valid, so the request needs another reason to end."""
    return rng.choice((10**6, 2**31, 2**32 - 1, 2**32, 2**64))


def min_tokens(rng: random.Random) -> int:
    """Draw 1 to 4, or a value at the edge of an integer type."""
    return rng.choice((0, -1, 2**31, 2**32 - 1, 2**64)) if rng.randrange(50) == 0 else rng.randint(1, 4)


def text(rng: random.Random) -> str:
    """Draw a string that is short, unusual or both. One in a hundred is long."""
    kind = rng.randrange(100)
    if kind == 0:
        return rng.choice((LOREM, "a", "é", "\ufffd", " ")) * rng.randrange(1, 400)
    if kind < 20:
        return "".join(chr(_code_point(rng)) for _ in range(rng.randrange(1, 12)))
    return rng.choice(_TEXTS)


def _code_point(rng: random.Random) -> int:
    code_point = rng.randrange(0x110000 if rng.randrange(4) else 0x80)
    return code_point if not 0xD800 <= code_point < 0xE000 else 0xFFFD


def grammar(kind: str) -> Callable[[random.Random], str]:
    """Return a generator of grammars of one kind: valid, invalid and expensive ones."""
    return lambda rng: rng.choice(_GRAMMARS[kind]) if rng.randrange(10) else text(rng)


def list_length(rng: random.Random) -> int:
    """Draw a length that is usually small and rarely huge."""
    return rng.choice((0, 1, 1, 1, 2, 3, 5)) if rng.randrange(50) else 2000


def list_of[T](rng: random.Random, generate: Callable[[random.Random], T]) -> list[T]:
    return [generate(rng) for _ in range(list_length(rng))]


def json_value(rng: random.Random, depth: int = 0) -> object:
    generators: Sequence[Callable[[random.Random], object]] = (
        double, integer, text, lambda rng: rng.choice((None, True, False)), lambda rng: rng.choice(LONE_SURROGATES),
    )  # fmt: skip
    if depth < 3 and rng.randrange(3) == 0:
        items = [json_value(rng, depth + 1) for _ in range(rng.randrange(4))]
        return items if rng.randrange(2) else {text(rng): value for value in items}
    return rng.choice(generators)(rng)


def mutate(rng: random.Random, content: bytes) -> bytes:
    """Replace, delete, duplicate or insert a few bytes, or truncate the content."""
    mutated = bytearray(content)
    for _ in range(rng.randint(1, 4)):
        offset = rng.randrange(len(mutated) + 1)
        match rng.randrange(5):
            case 0:
                mutated[offset : offset + 1] = rng.randbytes(1)
            case 1:
                del mutated[offset : offset + rng.randint(1, 8)]
            case 2:
                mutated[offset:offset] = mutated[max(0, offset - rng.randint(1, 64)) : offset]
            case 3:
                mutated[offset:offset] = rng.randbytes(rng.randint(1, 8))
            case _:
                if rng.randrange(4) == 0:
                    del mutated[offset:]
    return bytes(mutated)


def to_json(value: object) -> str:
    """Serialise to JSON, including Python's non-standard NaN and Infinity."""
    return json.dumps(value, ensure_ascii=True)

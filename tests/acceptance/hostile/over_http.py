"""Requests to the HTTP door: options, broken JSON, odd heads, clients that dawdle, hang up or say nothing."""

from __future__ import annotations

import gzip
import random
from collections.abc import Callable

from tests.acceptance.hostile import bodies, values
from tests.acceptance.hostile.sent import Door, Ending, Facts, Octets, Sent

MEBIBYTE = 2**20
COMPLETIONS, CHAT = bodies.MODELS
_NUMBERS = ("1e400", "-1e400", "1" * 4000, "1" * 5000, "0." + "0" * 5000 + "1", "-0", "0x10", "1_0", "١")
_CONTENTS = (
    b"", b"null", b"[]", b"{}", b"0", b'"', b"\0" * 99, b"\xff\xfe", b"{} {}", b"[" * 100_000, b'{"a":' * 50_000,
    b'{"prompt":' + b"[" * 900 + b"]" * 900 + b"}",
)  # fmt: skip
_TYPES = ("text/plain", "", "application/json; charset=utf-16", "APPLICATION/JSON", "multipart/form-data")
_PATHS = (
    "/v1/models", "/v1/models/a", "/healthz", "/readyz", "/internal/status", "/", "/metrics", "/docs", "//", "/v1",
)  # fmt: skip
_CLOSE = b" HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n"
_POST = b"POST /v1/completions HTTP/1.1\r\nhost: localhost\r\n"
_HEADS = (
    b"GET / HTTP/1.0\r\n\r\n",
    b"GET /healthz HTTP/1.1\r\n\r\n",
    b"GET /healthz HTTP/9.9\r\nhost: localhost\r\n\r\n",
    b"GET\r\n\r\n",
    b"\r\n\r\n\r\n",
    b"\0" * 64,
    b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03" + b"\0" * 64,  # the hello of TLS
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    b"OPTIONS *" + _CLOSE + b"\r\n",
    b"CONNECT a:1" + _CLOSE + b"\r\n",
    b"GET /%00%ff%2e%2e/" + _CLOSE + b"\r\n",
    b"GET /v1/models/%ED%A0%80" + _CLOSE + b"\r\n",
    b"GET /v1/models/\xff" + _CLOSE + b"\r\n",
    b"GET http://a:b/healthz" + _CLOSE + b"host: [\r\n\r\n",
    b"GET /" + b"a" * 100_000 + _CLOSE + b"\r\n",
    b"GET /healthz" + _CLOSE + b"a: b\r\n" * 5000 + b"\r\n",
    b"GET /healthz HTTP/1.1\r\nhost: localhost\r\nupgrade: websocket\r\nconnection: upgrade\r\n\r\n",
    b"GET /healthz HTTP/1.1\r\nhost: localhost\r\nupgrade: h2c\r\nconnection: upgrade\r\n\r\n",
    _POST + b"content-length: -1\r\n\r\n",
    _POST + b"content-length: 1\r\ncontent-length: 2\r\n\r\n{}",
    _POST + b"content-length: 2\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
    _POST + b"transfer-encoding: chunked\r\n\r\nfffffffffffffffff\r\n",
    _POST + b"transfer-encoding: gzip, chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
)
_FIELDS = (
    "authorization", "x-request-id", "traceparent", "tracestate", "expect", "accept", "accept-encoding", "cookie",
    "host", "origin", "content-encoding", "content-type", "x-forwarded-for", "transfer-encoding", "te",
)  # fmt: skip
_VALUES = (
    "Bearer a", "Bearer", "Basic eA==", "100-continue", "00-" + "1" * 32 + "-" + "2" * 16 + "-01", "a" * 9000, "gzip",
    "identity", "*/*", "null", "localhost:1", "\x01",
)  # fmt: skip
_BIG_FIELDS = (
    "prompt", "stop", "logit_bias", "bad_words", "stop_token_ids", "guided_json", "guided_regex", "guided_choice",
    "model", "user", "metadata", "x",
)  # fmt: skip


def post(path: str, body: object, ending: Ending = Ending.READ) -> Octets:
    """A body in a request of good form."""
    return _posted(path, values.dumped(body).encode(), ending=ending)


def _posted(path: str, content: bytes, *, ending: Ending = Ending.READ, kind: str = "application/json") -> Octets:
    return Octets(Door.HTTP, (_head(path, len(content), kind=kind) + content,), ending)


def _head(path: str, length: int, *, kind: str = "application/json", more: str = "") -> bytes:
    return (
        f"POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: {kind}\r\ncontent-length: {length}\r\n"
        f"connection: close\r\n{more}\r\n"
    ).encode()


def _path(rng: random.Random) -> str:
    return rng.choice((COMPLETIONS, CHAT))


def options(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Options over the whole range of their types."""
    path = _path(rng)
    return post(path, bodies.body(rng, path))


def wrong_types(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Fields that hold anything, and fields nobody knows."""
    path = _path(rng)
    body = bodies.body(rng, path)
    for _ in range(rng.randint(1, 3)):
        names = [*bodies.MODELS[path].model_fields, "extra_body", values.text(rng)]
        body[rng.choice(names)] = values.anything(rng)
    if body.get("max_tokens") is None and body.get("max_completion_tokens") is None:
        body["max_tokens"] = 1  # by default a chat goes on for long
    return post(path, body)


def inner_parts(rng: random.Random, name: str, facts: Facts) -> Sent:
    """At every endpoint, bodies that are wrong somewhere deep inside; some are compressed, well or badly."""
    path, sound = rng.choice(bodies.SOUND)
    body = bodies.spoiled(rng, sound)
    if isinstance(body, dict):  # by default an answer goes on for long
        body |= {key: value for key, value in sound.items() if key.startswith("max_") and body.get(key) is None}
    if rng.randrange(8):
        return post(path, body)
    content = gzip.compress(values.dumped(body).encode(), mtime=0)
    content = values.mutated(rng, content) if rng.randrange(2) else content
    return Octets(Door.HTTP, (_head(path, len(content), more="content-encoding: gzip\r\n") + content,))


def broken_json(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Bodies that are no JSON, or only just."""
    path = _path(rng)
    text, kind = values.dumped(bodies.body(rng, path)), "application/json"
    match rng.randrange(8):
        case 0 | 1:
            content = values.mutated(rng, text.encode())
        case 2:  # the last of two equal keys counts
            content = (values.dumped(bodies.plain(rng, path))[:-1] + ", " + text[1:]).encode()
        case 3:
            field = rng.choice(("temperature", "seed", "top_k", "max_tokens", "logit_bias", "prompt"))
            content = f'{{"{field}": {rng.choice(_NUMBERS)}, {text[1:]}'.encode()
        case 4:
            content = text.encode(rng.choice(("utf-16", "utf-32", "utf-8-sig", "utf-16-le")))
        case 5:
            content = rng.choice(_CONTENTS)
        case 6:
            content, kind = text.encode(), rng.choice(_TYPES)
        case _:
            content = text.replace("a", "\\u0000").replace("e", "\\ud800").encode()
    return _posted(path, content, kind=kind)


def heads(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Heads that are no HTTP, or say odd things before a good body; several requests at once."""
    if rng.randrange(2):
        head = rng.choice(_HEADS)
        head = head if rng.randrange(3) else values.mutated(rng, head)
        return Octets(Door.HTTP, (head,), Ending.HALF_CLOSE, whole=False)
    content, more = values.dumped(bodies.plain(rng, COMPLETIONS)).encode(), ""
    for _ in range(rng.randint(1, 4)):
        more += f"{rng.choice(_FIELDS)}: {rng.choice((*_VALUES, values.text(rng)))}\r\n"
    method = rng.choice((b"POST", b"POST", b"PUT", b"GET", b"DELETE", b"HEAD", b"post"))
    request = _head(COMPLETIONS, len(content), more=more).replace(b"POST", method, 1) + content
    if rng.randrange(5) == 0:
        request = request.replace(b"connection: close", b"connection: keep-alive") * rng.randint(2, 9)
    return Octets(Door.HTTP, (request,), Ending.HALF_CLOSE, whole=False)


def looks(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Everything that can be read, and what can't."""
    return Octets(Door.HTTP, (b"GET " + rng.choice(_PATHS).encode() + _CLOSE + b"\r\n",))


def leaving(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Clients that hang up: in the middle of a request, behind it, or in the middle of its answer."""
    path = _path(rng)
    body = {**bodies.plain(rng, path), "stream": bool(rng.randrange(4)), "ignore_eos": True}
    body.pop("max_completion_tokens", None)
    whole = post(path, body | {"max_tokens": 500}, rng.choice((Ending.LEAVE, Ending.LEAVE_LATER, Ending.LEAVE_LATER)))
    if body["stream"] and rng.randrange(3):
        return whole
    (sent,) = whole.parts
    assert isinstance(sent, bytes)
    return Octets(Door.HTTP, (sent[: rng.randrange(len(sent) + 1)], 0.01), Ending.LEAVE, whole=False)


def slow(rng: random.Random, name: str, facts: Facts) -> Sent:
    """A request that comes in drops, or stops coming; at any door, a connection on which nothing is said at all."""
    (sent,) = post(COMPLETIONS, bodies.plain(rng, COMPLETIONS)).parts
    assert isinstance(sent, bytes)
    match rng.randrange(4):
        case 0:
            return Octets(rng.choice(list(Door)), (), whole=False)
        case 1:
            return Octets(rng.choice(list(Door)), (sent[: rng.randrange(len(sent))],), whole=False)
        case _:
            size = rng.choice((1, len(sent) // 8))
            pieces = [sent[at : at + size] for at in range(0, len(sent), size)][:40]
            parts = tuple(part for piece in pieces for part in (piece, 0.05))
            return Octets(Door.HTTP, parts, Ending.HALF_CLOSE, whole=False)


def huge(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Bodies of megabytes."""
    size = rng.randint(1, 5) * MEBIBYTE - rng.randrange(999)
    entry = rng.choice(("1", "0.5", '"a"', "{}", "[]", "null"))
    makers: tuple[Callable[[], str], ...] = (
        lambda: '"' + "ab " * (size // 3) + '"',
        lambda: '"' + "a" * size + '"',
        lambda: '"' + "é" * (size // 2) + '"',
        lambda: "[" + ",".join([entry] * (size // (len(entry) + 1))) + "]",
        lambda: "{" + ",".join(f'"{key}":1' for key in range(size // 10)) + "}",
    )
    field = rng.choice(_BIG_FIELDS)
    first = "" if field == "prompt" else '"prompt": "a", '
    return _posted(COMPLETIONS, f'{{{first}"max_tokens": 1, "{field}": {rng.choice(makers)()}}}'.encode())

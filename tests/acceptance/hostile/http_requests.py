"""Generators of hostile requests to the HTTP frontend."""

import gzip
import random
from collections.abc import Callable

from tests.acceptance.hostile import bodies, values
from tests.acceptance.hostile.payloads import AfterSend, Endpoint, RawRequest, Request, WorkerInfo

MEBIBYTE = 2**20
COMPLETIONS, CHAT = bodies.MODELS
_UNUSUAL_NUMBERS = ("1e400", "-1e400", "1" * 4000, "1" * 5000, "0." + "0" * 5000 + "1", "-0", "0x10", "1_0", "١")
_MALFORMED_BODIES = (
    b"", b"null", b"[]", b"{}", b"0", b'"', b"\0" * 99, b"\xff\xfe", b"{} {}", b"[" * 100_000, b'{"a":' * 50_000,
    b'{"prompt":' + b"[" * 900 + b"]" * 900 + b"}",
)  # fmt: skip
_CONTENT_TYPES = ("text/plain", "", "application/json; charset=utf-16", "APPLICATION/JSON", "multipart/form-data")
_PATHS = (
    "/v1/models", "/v1/models/a", "/healthz", "/readyz", "/internal/status", "/", "/metrics", "/docs", "//", "/v1",
)  # fmt: skip
_CLOSE = b" HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n"
_POST = b"POST /v1/completions HTTP/1.1\r\nhost: localhost\r\n"
_UNUSUAL_HEADS = (
    b"GET / HTTP/1.0\r\n\r\n",
    b"GET /healthz HTTP/1.1\r\n\r\n",
    b"GET /healthz HTTP/9.9\r\nhost: localhost\r\n\r\n",
    b"GET\r\n\r\n",
    b"\r\n\r\n\r\n",
    b"\0" * 64,
    b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03" + b"\0" * 64,  # a TLS ClientHello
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
_HEADER_NAMES = (
    "authorization", "x-request-id", "traceparent", "tracestate", "expect", "accept", "accept-encoding", "cookie",
    "host", "origin", "content-encoding", "content-type", "x-forwarded-for", "transfer-encoding", "te",
)  # fmt: skip
_HEADER_VALUES = (
    "Bearer a", "Bearer", "Basic eA==", "100-continue", "00-" + "1" * 32 + "-" + "2" * 16 + "-01", "a" * 9000, "gzip",
    "identity", "*/*", "null", "localhost:1", "\x01",
)  # fmt: skip
_BIG_FIELDS = (
    "prompt", "stop", "logit_bias", "bad_words", "stop_token_ids", "guided_json", "guided_regex", "guided_choice",
    "model", "user", "metadata", "x",
)  # fmt: skip


def post(path: str, body: object, after_send: AfterSend = AfterSend.READ) -> RawRequest:
    """Wrap a JSON body in a well-formed POST request."""
    return _post_bytes(path, values.to_json(body).encode(), after_send=after_send)


def _post_bytes(
    path: str, content: bytes, *, after_send: AfterSend = AfterSend.READ, content_type: str = "application/json"
) -> RawRequest:
    return RawRequest(Endpoint.HTTP, (_head(path, len(content), content_type=content_type) + content,), after_send)


def _head(path: str, length: int, *, content_type: str = "application/json", extra_headers: str = "") -> bytes:
    return (
        f"POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: {content_type}\r\ncontent-length: {length}\r\n"
        f"connection: close\r\n{extra_headers}\r\n"
    ).encode()


def _path(rng: random.Random) -> str:
    return rng.choice((COMPLETIONS, CHAT))


def random_options(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Set options to values over the whole range of their types."""
    path = _path(rng)
    return post(path, bodies.random_body(rng, path))


def wrong_types(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Set known and unknown fields to JSON values of any type."""
    path = _path(rng)
    body = bodies.random_body(rng, path)
    for _ in range(rng.randint(1, 3)):
        names = [*bodies.MODELS[path].model_fields, "extra_body", values.text(rng)]
        body[rng.choice(names)] = values.json_value(rng)
    if body.get("max_tokens") is None and body.get("max_completion_tokens") is None:
        body["max_tokens"] = 1  # the default limit of a chat is high
    return post(path, body)


def nested_corruption(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Send any route a body with one nested defect. Some are gzip-compressed, and half of those are mutated."""
    path, valid_body = rng.choice(bodies.VALID_BODIES)
    body = bodies.corrupt(rng, valid_body)
    if isinstance(body, dict):  # keep the token limit, since the default is high
        body |= {key: value for key, value in valid_body.items() if key.startswith("max_") and body.get(key) is None}
    if rng.randrange(8):
        return post(path, body)
    content = gzip.compress(values.to_json(body).encode(), mtime=0)
    content = values.mutate(rng, content) if rng.randrange(2) else content
    return RawRequest(Endpoint.HTTP, (_head(path, len(content), extra_headers="content-encoding: gzip\r\n") + content,))


def huge_token_limit(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Ask for more tokens than the context holds. A grammar ends the output early."""
    path = _path(rng)
    body = bodies.minimal_body(rng, path)
    limit = "max_tokens" if "max_tokens" in body else "max_completion_tokens"
    return post(path, body | {limit: values.huge_max_tokens(rng), "guided_regex": "a"})


def malformed_json(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Send a body that is invalid or borderline JSON."""
    path = _path(rng)
    text = values.to_json(bodies.random_body(rng, path))
    content_type = "application/json"
    match rng.randrange(8):
        case 0 | 1:
            content = values.mutate(rng, text.encode())
        case 2:  # duplicate keys, of which the last one wins
            content = (values.to_json(bodies.minimal_body(rng, path))[:-1] + ", " + text[1:]).encode()
        case 3:
            field = rng.choice(("temperature", "seed", "top_k", "max_tokens", "logit_bias", "prompt"))
            content = f'{{"{field}": {rng.choice(_UNUSUAL_NUMBERS)}, {text[1:]}'.encode()
        case 4:
            content = text.encode(rng.choice(("utf-16", "utf-32", "utf-8-sig", "utf-16-le")))
        case 5:
            content = rng.choice(_MALFORMED_BODIES)
        case 6:
            content = text.encode()
            content_type = rng.choice(_CONTENT_TYPES)
        case _:
            content = text.replace("a", "\\u0000").replace("e", "\\ud800").encode()
    return _post_bytes(path, content, content_type=content_type)


def unusual_headers(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Send a malformed request head, or a valid body with unusual headers, sometimes pipelined several times."""
    if rng.randrange(2):
        head = rng.choice(_UNUSUAL_HEADS)
        head = head if rng.randrange(3) else values.mutate(rng, head)
        return RawRequest(Endpoint.HTTP, (head,), AfterSend.HALF_CLOSE, well_formed=False)
    content = values.to_json(bodies.minimal_body(rng, COMPLETIONS)).encode()
    extra_headers = ""
    for _ in range(rng.randint(1, 4)):
        extra_headers += f"{rng.choice(_HEADER_NAMES)}: {rng.choice((*_HEADER_VALUES, values.text(rng)))}\r\n"
    method = rng.choice((b"POST", b"POST", b"PUT", b"GET", b"DELETE", b"HEAD", b"post"))
    request = _head(COMPLETIONS, len(content), extra_headers=extra_headers).replace(b"POST", method, 1) + content
    if rng.randrange(5) == 0:
        request = request.replace(b"connection: close", b"connection: keep-alive") * rng.randint(2, 9)
    return RawRequest(Endpoint.HTTP, (request,), AfterSend.HALF_CLOSE, well_formed=False)


def get_request(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """GET a path, which may or may not exist."""
    return RawRequest(Endpoint.HTTP, (b"GET " + rng.choice(_PATHS).encode() + _CLOSE + b"\r\n",))


def early_disconnect(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Disconnect during the request, right after it, or during the response."""
    path = _path(rng)
    body = {**bodies.minimal_body(rng, path), "stream": bool(rng.randrange(4)), "ignore_eos": True}
    body.pop("max_completion_tokens", None)
    request = post(
        path,
        body | {"max_tokens": 500},
        rng.choice((AfterSend.DISCONNECT, AfterSend.DISCONNECT_MID_RESPONSE, AfterSend.DISCONNECT_MID_RESPONSE)),
    )
    if body["stream"] and rng.randrange(3):
        return request
    (content,) = request.parts
    assert isinstance(content, bytes)
    return RawRequest(
        Endpoint.HTTP, (content[: rng.randrange(len(content) + 1)], 0.01), AfterSend.DISCONNECT, well_formed=False
    )


def slow_client(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Trickle a request to the HTTP frontend, or send any endpoint nothing or part of a request and then stall."""
    (content,) = post(COMPLETIONS, bodies.minimal_body(rng, COMPLETIONS)).parts
    assert isinstance(content, bytes)
    match rng.randrange(4):
        case 0:
            return RawRequest(rng.choice(list(Endpoint)), (), well_formed=False)
        case 1:
            return RawRequest(rng.choice(list(Endpoint)), (content[: rng.randrange(len(content))],), well_formed=False)
        case _:
            size = rng.choice((1, len(content) // 8))
            pieces = [content[offset : offset + size] for offset in range(0, len(content), size)][:40]
            parts = tuple(part for piece in pieces for part in (piece, 0.05))
            return RawRequest(Endpoint.HTTP, parts, AfterSend.HALF_CLOSE, well_formed=False)


def huge_body(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Send a body of 1 to 5 MiB."""
    size = rng.randint(1, 5) * MEBIBYTE - rng.randrange(999)
    entry = rng.choice(("1", "0.5", '"a"', "{}", "[]", "null"))
    builders: tuple[Callable[[], str], ...] = (
        lambda: '"' + "ab " * (size // 3) + '"',
        lambda: '"' + "a" * size + '"',
        lambda: '"' + "é" * (size // 2) + '"',
        lambda: "[" + ",".join([entry] * (size // (len(entry) + 1))) + "]",
        lambda: "{" + ",".join(f'"{key}":1' for key in range(size // 10)) + "}",
    )
    field = rng.choice(_BIG_FIELDS)
    prompt_field = "" if field == "prompt" else '"prompt": "a", '
    return _post_bytes(COMPLETIONS, f'{{{prompt_field}"max_tokens": 1, "{field}": {rng.choice(builders)()}}}'.encode())

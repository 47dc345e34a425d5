"""Invalid input over gRPC, HTTP or the CLI gets an error that names the field, and the cluster keeps serving."""

import json
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from paceline.v1 import common_pb2 as common
from paceline.v1 import generation_pb2 as generation
from paceline_client import AsyncClient

from tests.e2e.hosting import HostedCluster
from tests.e2e.programs import paceline
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.e2e

CONTEXT_LENGTH = 32768
OVERSIZE_BYTES = 5 << 20
GENERATE = "/paceline.v1.GenerationService/Generate"
NAN, INFINITY = float("nan"), float("inf")
Code = grpc.StatusCode


@pytest.fixture
async def cluster(fake_cluster: HostedCluster) -> HostedCluster:
    """A cluster that has already served a request."""
    await assert_serves(fake_cluster)
    return fake_cluster


async def assert_serves(hosted: HostedCluster) -> None:
    """Assert that a valid request succeeds."""
    async with AsyncClient(hosted.address, timeout=PATIENCE_S) as client:
        response = await client.generate("In a line", max_tokens=4, ignore_eos=True)
    assert len(response.token_ids) == 4


def request_with(**fields: Any) -> bytes:
    """Return a serialised request with some fields replaced."""
    return generation.GenerateRequest(**{"text": "hello", **fields}).SerializeToString()


def request_with_sampling(**fields: Any) -> bytes:
    return request_with(sampling=common.SamplingOptions(**fields))


BAD_MESSAGES: dict[str, tuple[bytes, Code, str]] = {
    "unknown model": (request_with(model="nobody/nothing"), Code.NOT_FOUND, "model: expected one of"),
    "no input": (generation.GenerateRequest().SerializeToString(), Code.INVALID_ARGUMENT, "input: expected"),
    "empty prompt": (request_with(text=""), Code.INVALID_ARGUMENT, "prompt: expected"),
    "no tokens": (request_with(text=None, tokens=generation.TokenIds()), Code.INVALID_ARGUMENT, "tokens.ids: expected"),
    "unknown token": (
        request_with(text=None, tokens=generation.TokenIds(ids=[9999])),
        Code.INVALID_ARGUMENT,
        "prompt: exp",
    ),
    "too long": (request_with(text="a" * (CONTEXT_LENGTH + 1)), Code.INVALID_ARGUMENT, "prompt: expected"),
    "temperature NaN": (request_with_sampling(temperature=NAN), Code.INVALID_ARGUMENT, "temperature: expected"),
    "temperature infinite": (
        request_with_sampling(temperature=INFINITY),
        Code.INVALID_ARGUMENT,
        "temperature: expected",
    ),
    "top_p 0": (request_with_sampling(top_p=0.0), Code.INVALID_ARGUMENT, "top_p: expected"),
    "max_tokens 0": (request_with_sampling(max_tokens=0), Code.INVALID_ARGUMENT, "max_tokens: expected"),
    "relaxed rejection": (
        request_with_sampling(verification_mode=2, relaxed_acceptance=0.5),
        Code.INVALID_ARGUMENT,
        "relaxed_acceptance: it requires",
    ),
    "bad grammar": (
        request_with_sampling(grammar=common.Grammar(regex="(")),
        Code.INVALID_ARGUMENT,
        "grammar.regex: expected",
    ),
    "unknown drafter": (
        request_with(speculation=generation.SpeculationOptions(drafter="oracle")),
        Code.INVALID_ARGUMENT,
        "speculation.drafter: expected",
    ),
    "unknown field": (request_with() + b"\xf8\x3f\x01", Code.INVALID_ARGUMENT, "field number 1023"),
    "oversize": (request_with(text="a" * OVERSIZE_BYTES), Code.RESOURCE_EXHAUSTED, "larger than max"),
    "wrong type": (b"\x12\x02\xff\xfe", Code.INVALID_ARGUMENT, "message: the request is missing or cannot be decoded"),
}


async def test_invalid_grpc_messages_are_rejected(cluster: HostedCluster) -> None:
    async with grpc.aio.insecure_channel(cluster.address) as channel:
        for name, (message, code, text) in BAD_MESSAGES.items():
            send: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(GENERATE)
            call = send(message, timeout=PATIENCE_S)
            assert (await call.code(), text in (await call.details() or "")) == (code, True), (
                f"{name}: expected {code} {text!r}, got {await call.code()} {await call.details()!r}"
            )
            await assert_serves(cluster)


COMPLETION: dict[str, Any] = {"prompt": "hello", "max_tokens": 4}
CHAT: dict[str, Any] = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 4}
BAD_BODIES: dict[str, tuple[dict[str, Any], int, str | None]] = {
    "unknown model": (COMPLETION | {"model": "nobody/nothing"}, 404, None),
    "no prompt": ({"max_tokens": 4}, 400, "prompt"),
    "empty prompt": (COMPLETION | {"prompt": ""}, 400, "prompt"),
    "prompt of a wrong type": (COMPLETION | {"prompt": {"text": "hello"}}, 400, "prompt"),
    "too long": (COMPLETION | {"prompt": "a" * (CONTEXT_LENGTH + 1)}, 400, "prompt"),
    "temperature NaN": (COMPLETION | {"temperature": NAN}, 400, "body"),  # not valid JSON
    "temperature a string": (COMPLETION | {"temperature": "hot"}, 400, "temperature"),
    "max_tokens a fraction": (COMPLETION | {"max_tokens": 1.5}, 400, "max_tokens"),
    "seed negative": (COMPLETION | {"seed": -2}, 400, "seed"),
    "unknown field": (COMPLETION | {"temprature": 0}, 400, "temprature"),
    "unsupported field": (COMPLETION | {"suffix": "end"}, 400, "suffix"),
    "bad schema": (COMPLETION | {"guided_json": {"type": "nope"}}, 400, "guided_json"),
    "too many choices": (COMPLETION | {"n": 129}, 400, "n"),
    "no messages": (CHAT | {"messages": []}, 400, "messages"),
    "unknown role": (CHAT | {"messages": [{"role": "oracle", "content": "x"}]}, 400, "messages.0.role"),
    "content a number": (CHAT | {"messages": [{"role": "user", "content": 7}]}, 400, "messages.0.content"),
    "oversize": (COMPLETION | {"prompt": "a" * OVERSIZE_BYTES}, 413, "body"),
}


async def test_invalid_http_bodies_are_rejected(cluster: HostedCluster) -> None:
    async with httpx.AsyncClient(base_url=cluster.http, timeout=PATIENCE_S) as client:
        for name, (body, status, param) in BAD_BODIES.items():
            path = "/v1/chat/completions" if "messages" in body else "/v1/completions"
            response = await client.post(path, content=json.dumps(body), headers={"content-type": "application/json"})
            error = response.json()["error"]
            assert (response.status_code, error["param"]) == (status, param), f"{name}: {response.status_code} {error}"
            assert (param or "model") in error["message"], f"{name}: {error}"
            assert len(error["message"]) < 400, name
            await assert_serves(cluster)
        malformed = await client.post("/v1/completions", content=b"{", headers={"content-type": "application/json"})
        assert (malformed.status_code, malformed.json()["error"]["param"]) == (400, "body")
        not_found = await client.post("/v1/nowhere", json=COMPLETION)
        assert (not_found.status_code, not_found.json()["error"]["code"]) == (404, "unknown_url")
    await assert_serves(cluster)


BAD_OPTIONS: dict[str, tuple[tuple[str, ...], int, str]] = {
    "unknown model": (("--model", "nobody/nothing", "hello"), 1, "model: expected one of"),
    "empty prompt": (("--raw", ""), 2, "prompt: expected"),
    "temperature NaN": (("--temperature", "nan", "hello"), 2, "temperature: expected"),
    "a wrong type": (("--top-k", "many", "hello"), 2, "'--top-k'"),
    "speculation": (("--speculation", "maybe", "hello"), 2, "--speculation: expected"),
    "unknown option": (("--temprature", "1", "hello"), 2, "--temprature"),
}


async def test_invalid_cli_options_are_rejected(cluster: HostedCluster) -> None:
    for name, (options, code, text) in BAD_OPTIONS.items():
        result = await paceline("generate", "--address", cluster.address, *options)
        assert (result.code, result.out, text in result.err) == (code, "", True), f"{name}: {result}"
        assert "Traceback" not in result.err, f"{name}: {result.err}"
        await assert_serves(cluster)


async def test_overlong_prompts_on_standard_input_are_rejected(cluster: HostedCluster) -> None:
    generate = ("generate", "--address", cluster.address, "--raw", "-")
    for name, prompt, text in (
        ("longer than the context", "a" * (CONTEXT_LENGTH + 1), "prompt: expected 1 to"),
        ("a message of 8 MB", "é" * 3_999_999, "exceeds the limit of 4194304 bytes"),
        ("longer than the program takes", "a" * 4_000_001, "PROMPT: expected"),
    ):
        result = await paceline(*generate, stdin=prompt)
        assert (result.code, text in result.err) == (2, True), f"{name}: {result.code} {result.err[:500]}"
        await assert_serves(cluster)


async def test_invalid_configuration_starts_no_process(tmp_path: Path) -> None:
    path = tmp_path / "cluster.yaml"
    for content, options, text in (
        ("verifier:\n  max_sesions: 4\n", (), "verifier.max_sesions: expected a known field"),
        ("verifier:\n  max_sessions: many\n", (), "verifier.max_sessions: expected"),
        ("tarjet: {}\n", (), "tarjet: expected a known field"),
        ("- 1\n", (), "--config: expected a YAML mapping"),
        ("", ("--set", "router.max_wating=1"), "router.max_wating: expected a known field"),
        ("", ("--set", "nobody.port=1"), "--set: expected"),
        ("", ("--drafts", "-1"), "drafts: expected"),
    ):
        path.write_text(content)
        result = await paceline("up", "--model", "fake", "--config", str(path), *options)
        assert (result.code, result.out, text in result.err) == (2, "", True), f"{content!r} {options}: {result}"
        assert "starting" not in result.err, result.err

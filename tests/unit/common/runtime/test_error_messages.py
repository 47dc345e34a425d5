"""Errors read as sentences, also after they are passed on."""

import errno
import json
from pathlib import Path
from typing import Any

import grpc
import pytest
from paceline.common.config.loading import parse
from paceline.common.config.verifier import VerifierConfig
from paceline.common.runtime.http.errors import error_body
from paceline.common.runtime.rpc.status import error_from
from paceline.common.types.errors import (
    Described,
    InvalidRequest,
    Unsupported,
    UnsupportedModel,
    fields_of,
    kind_of,
    reason_of,
)
from paceline.engine.loader.subprocesses import run_reader

from tests.unit.router.test_http_endpoints import client_of

MESSAGES = [
    (InvalidRequest("n", expected="a number", got="two"), "expected a number, got 'two'"),
    (InvalidRequest("n", expected="a number", got=None), "expected a number, got nothing"),
    (InvalidRequest("n", expected="a number", got=kind_of([1])), "expected a number, got a list"),
    (InvalidRequest("n", expected="few", got=Described("many")), "expected few, got many"),
    (InvalidRequest("n", problem="it failed (x: expected 1, got 2)"), "it failed (x: expected 1, got 2)"),
    (Unsupported("n", got=[{"name": "f"}]), "this value is not supported; leave it out"),
    (InvalidRequest("n", expected="b", got=fields_of({"a": 1})), "expected b, got an object with the fields ['a']"),
    (Unsupported("n", got="audio"), "'audio' is not supported; leave it out"),
    (Unsupported("n", got=Described("a salt")), "a salt is not supported; leave it out"),
    (Unsupported("n", problem="it needs a GPU", hint="add one"), "it needs a GPU; add one"),
]
CHAT = {"messages": [{"role": "user", "content": "hi"}]}


@pytest.mark.parametrize(("error", "reason"), MESSAGES)
def test_a_message_survives_renaming_and_the_wire(error: InvalidRequest, reason: str) -> None:
    received = error_from(grpc.StatusCode.INVALID_ARGUMENT, str(error))
    assert isinstance(received, InvalidRequest)
    for each in (error, received):
        assert (each.field, str(each)) == ("n", f"n: {reason}")
        assert str(each.renamed("--count")) == f"--count: {reason}"
    assert error_body(error.with_hint("retry"))["error"]["code"] == error_body(error)["error"]["code"]


def test_an_unsupported_model_can_be_passed_on() -> None:
    error = UnsupportedModel("ALiBi", name="bloom").renamed("target").with_hint("use another")
    assert str(error) == "target: bloom needs ALiBi, which the native engine does not support; use another"


def test_a_users_text_is_escaped_and_bounded() -> None:
    text = "a\n\x1b[2J\ud800" * 10_000
    for error in (
        InvalidRequest("n", expected="a number", got=Described(text)),
        InvalidRequest("n", problem=text, hint="shorten it"),
        InvalidRequest("n", problem="it failed", hint=reason_of(ValueError(text))),
        Unsupported("n", got=text),
    ):
        assert str(error).isprintable()
        assert len(str(error)) < 700
        assert str(error).endswith(error.hint)
        assert str(error.renamed("n")) == str(error)


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        (OSError(errno.EACCES, "Permission denied", "/file"), "Permission denied"),
        (KeyError("hidden_size"), "'hidden_size' is missing"),
        (ValueError("two\n  lines."), "two lines"),
        (RecursionError(), "RecursionError"),
        (Unsupported("model", got="t5", hint="use another"), "'t5' is not supported; use another"),
    ],
)
def test_a_cause_reads_as_a_clause(cause: Exception, reason: str) -> None:
    assert reason_of(cause) == reason


def test_a_validators_sentence_does_not_follow_expected() -> None:
    with pytest.raises(InvalidRequest, match=r"^engine: vllm.args needs name: vllm; in configuration$"):
        parse(VerifierConfig, {"engine": {"name": "native", "vllm": {"args": ["--enforce-eager"]}}})


@pytest.mark.parametrize(
    ("body", "message", "code"),
    [
        ({}, "messages: this field is required", "missing_required_parameter"),
        ({"messages": []}, "messages: expected 1 or more items, got []", "invalid_value"),
        (CHAT | {"n": 0}, "n: expected 1 or more, got 0", "invalid_value"),
        (CHAT | {"stream_options": 1}, "stream_options: expected an object, got 1", "invalid_type"),
        (CHAT | {"top_logprobs": 2}, "top_logprobs: it requires logprobs=true;", "invalid_value"),
        (CHAT | {"temprature": 1}, "temprature: this field is unknown; did you mean temperature?", "unknown_parameter"),
        (CHAT | {"modalities": ["audio"]}, "modalities: ['audio'] is not supported;", "unsupported_parameter"),
    ],
)
async def test_http_errors_are_sentences_with_a_code_and_field(body: dict[str, Any], message: str, code: str) -> None:
    async with client_of() as client:
        response = await client.post("/v1/chat/completions", json=body)
    error = response.json()["error"]
    assert error["message"].startswith(message)
    assert (response.status_code, error["code"], error["param"]) == (400, code, message.partition(":")[0])


def test_a_vision_model_is_refused_in_one_sentence(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "blip"}))
    with pytest.raises(InvalidRequest) as caught:
        run_reader("architecture", "BLIP", [str(tmp_path), "all"])
    assert str(caught.value) == (
        "model: BLIP cannot be loaded: the native engine does not support the model type 'blip'; "
        "use a causal language model, or on a GPU, try --engine vllm"
    )

"""Configuration fails at start-up, naming the field; files and overrides say the same thing."""

from pathlib import Path
from typing import Any

import pytest
import yaml
from paceline.common.config.base import StrictConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import field_help, load, parse
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import InvalidRequest
from pydantic import ValidationError

KINDS: list[type[StrictConfig]] = [DraftConfig, VerifierConfig, RouterConfig]


def refused(kind: type[StrictConfig], values: dict[str, Any]) -> InvalidRequest:
    with pytest.raises(InvalidRequest) as caught:
        parse(kind, values)
    return caught.value


@pytest.mark.parametrize("kind", KINDS)
def test_defaults_are_valid_and_survive_a_file(kind: type[StrictConfig], tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text(yaml.safe_dump(kind().model_dump(mode="json")))
    assert load(kind, str(file)) == load(kind, None) == kind()


@pytest.mark.parametrize("kind", KINDS)
def test_an_unknown_key_is_refused_with_the_nearest_one(kind: type[StrictConfig]) -> None:
    error = refused(kind, {"telemtry": 1})
    assert error.field == "telemtry"
    assert error.hint.endswith("did you mean telemetry?")


def test_an_unknown_nested_key_is_refused_with_its_siblings() -> None:
    error = refused(DraftConfig, {"engine": {"threadz": 2}})
    assert error.field == "engine.threadz"
    assert error.hint.endswith("did you mean engine.threads?")
    assert "sample_ratio" in refused(RouterConfig, {"telemetry": {"x": 1}}).expected


@pytest.mark.parametrize(
    ("kind", "values", "field"),
    [
        (VerifierConfig, {"port": 65536}, "port"),
        (VerifierConfig, {"port": "http"}, "port"),
        (VerifierConfig, {"max_draft_tokens": 65}, "max_draft_tokens"),
        (VerifierConfig, {"engine": {"dtype": "int8"}}, "engine.dtype"),
        (VerifierConfig, {"engine": {"weights": "int3"}}, "engine.weights"),
        (VerifierConfig, {"engine": 3}, "engine"),
        (VerifierConfig, {"session_ttl_s": float("nan")}, "session_ttl_s"),
        (RouterConfig, {"heartbeat_timeout_ms": float("inf")}, "heartbeat_timeout_ms"),
        (RouterConfig, {"verifiers": "127.0.0.1:1"}, "verifiers"),
        (RouterConfig, {"telemetry": {"sample_ratio": 1.5}}, "telemetry.sample_ratio"),
        (RouterConfig, {"replicas": None}, "replicas"),
        (DraftConfig, {"drafters": [1]}, "drafters.0"),
    ],
)
def test_a_malformed_value_is_refused_by_field(kind: type[StrictConfig], values: dict[str, Any], field: str) -> None:
    assert refused(kind, values).field == field


def test_a_configuration_is_immutable() -> None:
    with pytest.raises(ValidationError):
        DraftConfig().port = 1  # type: ignore[misc]


def test_overrides_win_and_are_yaml(tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("port: 1\nhost: '::1'\nengine:\n  model: demo\n  threads: 2\n")
    overrides = ["port=2", "engine.threads=null", "telemetry.sample_ratio=0.5", "drafters=[ngram]"]
    config = load(DraftConfig, str(file), overrides)
    assert (config.port, config.host, config.drafters) == (2, "::1", ("ngram",))
    assert config.engine is not None
    assert (config.engine.model, config.engine.threads) == ("demo", None)
    assert config.telemetry.sample_ratio == 0.5
    assert load(DraftConfig, None, ["engine=null"]).engine is None
    assert (
        load(DraftConfig, None, ["engine.model=a=b"]).engine
        == load(DraftConfig, None, ['engine={"model": a=b}']).engine
    )


@pytest.mark.parametrize(
    "override", ["port", "=1", "port=[", "port=a: b: c", "port=2024-13-45", "engine=1\n--- 2", "port.x.y=1", "a..b=1"]
)
def test_a_broken_override_is_refused(override: str) -> None:
    with pytest.raises(InvalidRequest):
        load(DraftConfig, None, [override])


def test_an_override_inside_a_plain_value_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="group of fields"):
        load(DraftConfig, None, ["port=1", "port.x=2"])


@pytest.mark.parametrize("content", [b"- 1", b"a: [", b"port: 2024-13-45", b"\xff\xfe\x00", b"text", b"1: 2"])
def test_a_broken_file_is_refused(content: bytes, tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_bytes(content)
    with pytest.raises(InvalidRequest):
        load(DraftConfig, str(file))


def test_a_missing_file_is_refused_by_name(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"nowhere\.yaml"):
        load(DraftConfig, str(tmp_path / "nowhere.yaml"))


def test_an_empty_file_means_the_defaults(tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.touch()
    assert load(DraftConfig, str(file)) == DraftConfig()


@pytest.mark.parametrize("kind", KINDS)
def test_every_field_has_a_description(kind: type[StrictConfig]) -> None:
    lines = field_help(kind).splitlines()
    assert not [line for line in lines if "None" in line]
    assert len(lines) >= len(kind.model_fields)
    assert any("telemetry.otlp_endpoint" in line and '[""]' in line for line in lines)


def test_environment_variables_are_expanded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORD", "a: ${b}")
    assert load(RouterConfig, None, ["registry.redis=redis://:${WORD}@x"]).registry.redis == "redis://:a: ${b}@x"
    with pytest.raises(InvalidRequest, match=r"verifiers\.0: the environment variable 'NOT_SET' is not set"):
        load(RouterConfig, None, ['verifiers=["${NOT_SET}"]'])


def test_a_relative_input_is_found_in_the_working_directory_or_else_beside_the_file(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "etc").mkdir()
    for name in ("tls.crt", "etc/tls.crt", "etc/tls.key", "etc/token"):
        (tmp_path / name).touch()
    (tmp_path / "etc/c.yaml").write_text("tls: {cert_file: tls.crt, key_file: tls.key, ca_file: missing}")
    config = load(VerifierConfig, "etc/c.yaml", ["cluster_token_file=token"])
    tls = config.tls
    assert (tls.cert_file, tls.key_file, tls.ca_file) == ("tls.crt", str(tmp_path / "etc/tls.key"), "missing")
    assert config.cluster_token_file == "token"  # not from the file


def test_an_override_may_end_in_a_colon() -> None:
    assert load(VerifierConfig, None, ["engine.model=fake:"]).engine.model == "fake:"


@pytest.mark.parametrize(("override", "from_file"), [("port=x", False), ("port=1", True)])
def test_an_error_names_the_source_of_its_value(tmp_path, override, from_file) -> None:
    (path := tmp_path / "c.yaml").write_text("port: 2\nmax_queue: 0")
    with pytest.raises(InvalidRequest) as raised:
        load(VerifierConfig, str(path), [override])
    assert raised.value.hint == (f"in {path}, line 2" if from_file else "in the command line")

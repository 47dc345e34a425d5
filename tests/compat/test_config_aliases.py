"""Deprecated configuration keys and environment variables give the right value and warn once."""

import json
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import reduce
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from paceline.config.aliases import CONFIG_KEYS, getenv
from paceline.config.loading import load, parse
from paceline.engine.backends.cpu import native
from paceline.local.spec import KINDS, ClusterSpec, Configurations
from paceline.types.deprecation import PacelineDeprecationWarning
from paceline.types.errors import InvalidRequest
from paceline.types.params import MIN_REPETITION_PENALTY, SamplingParams

from tests.deploy import helm

# Listed independently of the alias table, so that deleting an alias fails a test.
RELEASED_KEYS = [
    ("verifier", "leave_s", "drain_timeout_s", 7),
    ("verifier", "answer_gap_ms", "target_itl_ms", 70),
    ("draft", "leave_s", "drain_timeout_s", 7),
    ("draft", "continuation.without", "continuation.excluded_tenants", ("acme",)),
    ("router", "targets", "verifiers", ("127.0.0.1:1",)),
    ("router", "verify_deadline_ms", "heartbeat_timeout_ms", 700),
    ("router", "silence_ms", "heartbeat_timeout_ms", 700),
    ("router", "leave_s", "drain_timeout_s", 7),
    ("router", "http_names", "http_allowed_hosts", ("models.example",)),
    ("router", "audit.on_trouble", "audit.on_write_error", "block"),
]
every_key = pytest.mark.parametrize(("service", "old", "new", "value"), RELEASED_KEYS)


@contextmanager
def warns_once(old: str, new: str) -> Iterator[None]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    (message,) = (str(warning.message) for warning in caught if warning.category is PacelineDeprecationWarning)
    assert message.endswith(f" {old} is deprecated; use {new}")


def nested(key: str, value: Any) -> Any:
    return reduce(lambda inner, name: {name: inner}, reversed(key.split(".")), value)


def write(folder: Path, values: Any) -> str:
    path = folder / "config.yaml"
    path.write_text(json.dumps(values))
    return str(path)


def test_every_alias_is_tested() -> None:
    table = {(service, old, new) for service in KINDS for old, new in CONFIG_KEYS[service].items()}
    assert table == {row[:3] for row in RELEASED_KEYS}


@every_key
def test_old_key_in_a_service(service: str, old: str, new: str, value: Any, tmp_path: Path) -> None:
    values = nested(old, value)
    original = deepcopy(values)
    with warns_once(old, new):
        from_mapping = parse(KINDS[service], values)  # as for Ray Serve's user_config
    with warns_once(old, new):
        from_file = load(KINDS[service], write(tmp_path, values))
    with warns_once(old, new):
        from_flag = load(KINDS[service], None, [f"{old}={json.dumps(value)}"])
    assert from_mapping == from_file == from_flag
    assert attrgetter(new)(from_file) == value
    assert values == original


@every_key
def test_old_key_in_paceline_up(service: str, old: str, new: str, value: Any, tmp_path: Path) -> None:
    key = f"{service}.{old}"
    for spec in (
        ClusterSpec(config=write(tmp_path, nested(key, value))),
        ClusterSpec(settings=(f"{key}={json.dumps(value)}",)),
    ):
        with warns_once(key, f"{service}.{new}"):
            configurations = Configurations(spec)
            configurations.check()
            assert attrgetter(new)(configurations.of(service, {})) == value


@every_key
def test_old_key_in_helm_values(service: str, old: str, new: str, value: Any) -> None:
    path = "router" if service == "router" else f"{service}s.main"
    config_maps = helm.named(helm.rendered(nested(f"{path}.config.{old}", value)), "ConfigMap")
    (text,) = (item["data"]["config.yaml"] for name, item in config_maps.items() if name.startswith(service))
    with warns_once(old, new):
        config = parse(KINDS[service], yaml.safe_load(text.replace("${CPUS}", "1")))
    assert attrgetter(new)(config) == value


@every_key
def test_both_names_are_an_error(service: str, old: str, new: str, value: Any) -> None:
    overrides = [f"{key}={json.dumps(value)}" for key in (old, new)]
    with pytest.raises(InvalidRequest, match=f"keep only {new}"):
        load(KINDS[service], None, overrides)
    with pytest.raises(InvalidRequest, match=f"keep only {service}.{new}"):
        Configurations(ClusterSpec(settings=tuple(f"{service}.{override}" for override in overrides)))


@pytest.mark.filterwarnings("ignore::paceline.types.deprecation.PacelineDeprecationWarning")
def test_two_old_names_are_an_error() -> None:
    with pytest.raises(InvalidRequest, match="silence_ms and verify_deadline_ms"):
        parse(KINDS["router"], {"silence_ms": 1, "verify_deadline_ms": 2})


def test_target_section(tmp_path: Path) -> None:
    for spec in (
        ClusterSpec(config=write(tmp_path, {"target": {"max_sessions": 3, "engine": {"kv_tokens": 64}}})),
        ClusterSpec(settings=("target.max_sessions=3", "target.engine.kv_tokens=64", "verifier.max_queue=5")),
    ):
        with warns_once("target", "verifier"):
            configurations = Configurations(spec)
            configurations.check()
        assert (configurations.verifier.max_sessions, configurations.verifier.engine.kv_tokens) == (3, 64)


def test_target_and_verifier_together_are_an_error(tmp_path: Path) -> None:
    for spec in (
        ClusterSpec(config=write(tmp_path, {"target": {}, "verifier": {}})),
        ClusterSpec(settings=("target.max_queue=3", "verifier.max_queue=5")),
    ):
        with pytest.raises(InvalidRequest, match="keep only verifier"):
            Configurations(spec)


def test_paceline_native(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PACELINE_KERNELS", raising=False)
    monkeypatch.setenv("PACELINE_NATIVE", "0")
    with warns_once("PACELINE_NATIVE=0", "PACELINE_KERNELS=torch"):
        assert native.kernels(torch.float32, torch.device("cpu")) is None
    monkeypatch.setenv("PACELINE_NATIVE", "1")
    with warns_once("PACELINE_NATIVE=1", "PACELINE_KERNELS"):
        assert getenv("PACELINE_KERNELS") == ""
    monkeypatch.setenv("PACELINE_KERNELS", "avx2")
    assert getenv("PACELINE_KERNELS") == "avx2"


def test_any_positive_repetition_penalty_is_accepted() -> None:
    assert SamplingParams(repetition_penalty=0.005).repetition_penalty == 0.005
    assert SamplingParams(repetition_penalty=1e-38).repetition_penalty == MIN_REPETITION_PENALTY

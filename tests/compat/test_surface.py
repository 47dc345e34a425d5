"""Every public name of every release still works. `python -m tools.compat.record` wrote the files in surface/."""

import dataclasses
import importlib
import inspect
import json
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any

import click
import paceline_client
import pytest
import torch
from paceline.engine.backends.cpu import native

from bench.lib.small_cluster import small_cluster
from tools.compat.commands import Delegated, run_cli, run_until_parsing
from tools.compat.config_keys import load_config_key
from tools.compat.record import SourceTree, class_members

ROOT = Path(__file__).parents[2]
RELEASES = {path.stem: json.loads(path.read_text()) for path in sorted(Path(__file__).parent.glob("surface/*.json"))}
REMOVED_KEYS = [("router", "shared_rate_limits"), ("router", "response_store.shared")]

# The tests of each alias table check the warnings.
pytestmark = pytest.mark.filterwarnings("ignore:.*deprecated")


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest) -> dict[str, Any]:
    return RELEASES[request.param]


@pytest.fixture(scope="module")
def today() -> SourceTree:
    return SourceTree(ROOT)


def assert_all_work(check: Callable[[str, str], object], names: dict[str, Iterable[str]]) -> None:
    """Run ``check(owner, name)`` on every name, and report all failures together."""
    failures = []
    for owner, owned in names.items():
        for name in owned:
            try:
                check(owner, name)
            except (Exception, SystemExit) as error:  # noqa: BLE001
                failures.append(f"{owner} {name}: {error!r}"[:200])
    assert not failures, "\n".join(failures)


def test_sdk_exports_and_their_members_exist(release):
    def check(class_name, member):
        cls = getattr(paceline_client, class_name)
        if not dataclasses.is_dataclass(cls):
            assert member in class_members(cls) or hasattr(cls, member)
        elif not hasattr(cls, member):
            instance = object.__new__(cls)
            for field in dataclasses.fields(cls):
                object.__setattr__(instance, field.name, 1)
            getattr(instance, member)

    assert [name for name in release["sdk_members"] if not hasattr(paceline_client, name)] == []
    assert_all_work(check, release["sdk_members"])


def sdk_function(dotted_name):
    class_name, method = dotted_name.split(".")
    return getattr(getattr(paceline_client, class_name), method)


def test_sdk_keywords_bind(release):
    def check(name, keyword):
        function = sdk_function(name)
        if keyword not in inspect.signature(function).parameters:
            # Python names the first keyword that it cannot bind, and the second one keeps the body from running.
            with pytest.raises(TypeError, match="'not_a_parameter'") as raised:
                function(None, **{keyword: 1, "not_a_parameter": 1})
            assert f"'{keyword}'" not in str(raised.value)

    assert_all_work(check, release["sdk_keywords"])


@pytest.mark.parametrize("commit", sorted(RELEASES.keys() - {"6cae906"}))  # 82cfeeb changed that release's order
def test_sdk_positional_arguments_keep_their_order(commit):
    for name, recorded in RELEASES[commit]["sdk_positional"].items():
        parameters = list(inspect.signature(sdk_function(name)).parameters.values())[1:]
        positional = [parameter.name for parameter in parameters if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]
        assert positional[: len(recorded)] == recorded, name


def assert_program_accepts(module, arguments):
    """Check a flag and its sample value, after any subcommand, against ``python -m module``."""
    parsing = run_until_parsing(module, arguments)
    command = parsing.parser
    words = parsing.arguments
    if isinstance(command, click.Group) and words[0] in command.commands:
        command = command.commands[words.pop(0)]
    flag, *values = words
    # The lookup is exact, because the parser would also accept a removed flag as the abbreviation of another.
    option = command.options(click.Context(command, **command.context_settings))[command.aliases.get(flag, flag)]
    assert len(values) == (0 if option.is_flag else 1)
    if isinstance(option.type, click.Choice):
        assert values[0] in option.type.choices
    with pytest.raises(SystemExit) as stopped:
        parsing.parser.run([*arguments, "--help"])
    assert stopped.value.code == 0


@cache  # releases share most of their flags
def assert_flag_parses(command, flag):
    words = [*command.split(), *flag.split()]
    if words[0] == "python":
        assert_program_accepts(words[2], words[3:])
        return
    # click refuses unknown commands and flags before it shows the help, and checks values only afterwards.
    result = run_cli([*words[1:], "--help"])
    if isinstance(result, Delegated):
        assert_program_accepts(result.module, result.arguments[:-1])
    else:
        assert result.exit_code == 0, result.output.splitlines()[-1:]


def test_commands_and_flags_parse(release):
    assert_all_work(assert_flag_parses, {command: flags or [""] for command, flags in release["commands"].items()})


@pytest.fixture(scope="module")
def load_once(tmp_path_factory):
    """Load a key with a value in JSON, unless both have already loaded for another release."""
    file = tmp_path_factory.mktemp("config") / "c.yaml"
    return cache(lambda service, key, value: load_config_key(service, key, json.loads(value), file))


def test_config_keys_load(release, load_once):
    keys = release["config_keys"]
    kept = {service: [key for key in names if (service, key) not in REMOVED_KEYS] for service, names in keys.items()}
    assert_all_work(lambda service, key: load_once(service, key, json.dumps(keys[service][key])), kept)


@pytest.mark.parametrize(("service", "key"), REMOVED_KEYS)
def test_a_removed_key_has_an_upgrade_step(service, key):
    assert f"`{service}.{key}`" in (ROOT / "CHANGELOG.md").read_text()


@pytest.mark.parametrize("section", ["environment_variables", "routes", "telemetry_names", "helm_values", "extras"])
def test_declared_names_remain(release, today, section):
    assert set(release[section]) - set(getattr(today, section)()) == set()


@pytest.mark.parametrize(("variable", "value"), [("PACELINE_NATIVE", "0"), ("PACELINE_KERNELS", "torch")])
def test_environment_switches_the_native_kernels_off(monkeypatch, variable, value):
    monkeypatch.delenv("PACELINE_KERNELS", raising=False)
    monkeypatch.setenv(variable, value)
    assert native.kernels(torch.float32, torch.device("cpu")) is None


def test_imports_resolve(release):
    assert_all_work(lambda module, name: getattr(importlib.import_module(module), name), release["imports"])


async def test_http_routes_are_served():
    async with small_cluster("fake", "fake") as (http, client):
        (model,) = await client.models()
        for route in sorted({route for release in RELEASES.values() for route in release["routes"]}):
            method, path = route.replace("{model:path}", model.id).split(" ", 1)
            if "{id}" in path:
                stored = await http.post("/v1/responses", json={"input": "Hi", "max_output_tokens": 1})
                path = path.replace("{id}", stored.json()["id"])
            if path.startswith(("/metrics", "/internal/neighbours")):
                continue  # only a replica has these; tests/unit/router/test_route_inventory.py calls them
            response = await http.request(method, path, json={} if method == "POST" else None)
            assert response.status_code not in {404, 405, 500}, route

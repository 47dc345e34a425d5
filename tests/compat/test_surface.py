"""Every public name of the last release still works, or is in the changelog. ``tools.compat.record`` wrote surface/."""

import dataclasses
import inspect
import json
from collections.abc import Callable, Iterable
from importlib import import_module
from pathlib import Path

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
RELEASE = json.loads((Path(__file__).parent / "surface/c02a330.json").read_text())
CHANGELOG = (ROOT / "CHANGELOG.md").read_text().partition("\n## 0.6.0")[0]


def is_listed_as_removed(name: str) -> bool:
    rows = CHANGELOG.partition("### Removed")[2].partition("\n### ")[0].splitlines()
    return any(f"`{name}`" in row.split("|")[2] for row in rows if row.startswith("|"))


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


def test_sdk_exports_and_their_members_exist():
    def check(class_name, member):
        cls = getattr(paceline_client, class_name)
        if is_listed_as_removed(f"{class_name}.{member}"):
            return
        if not dataclasses.is_dataclass(cls):
            assert member in class_members(cls) or hasattr(cls, member)
        elif not hasattr(cls, member):
            instance = object.__new__(cls)
            for field in dataclasses.fields(cls):
                object.__setattr__(instance, field.name, 1)
            getattr(instance, member)

    assert [name for name in RELEASE["sdk_members"] if not hasattr(paceline_client, name)] == []
    assert_all_work(check, RELEASE["sdk_members"])


def sdk_function(dotted_name):
    class_name, method = dotted_name.split(".")
    return getattr(getattr(paceline_client, class_name), method)


def test_sdk_keywords_bind():
    def check(name, keyword):
        function = sdk_function(name)
        is_removed = is_listed_as_removed(name.replace("__init__", keyword))
        if not is_removed and keyword not in inspect.signature(function).parameters:
            # Python names the first keyword that it cannot bind, and the second one keeps the body from running.
            with pytest.raises(TypeError, match="'not_a_parameter'") as raised:
                function(None, **{keyword: 1, "not_a_parameter": 1})
            assert f"'{keyword}'" not in str(raised.value)

    assert_all_work(check, RELEASE["sdk_keywords"])


def test_sdk_positional_arguments_keep_their_order():
    for name, recorded in RELEASE["sdk_positional"].items():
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
    option = next(
        each for each in command.get_params(click.Context(command, **command.context_settings)) if flag in each.opts
    )
    assert len(values) == (0 if option.is_flag else 1)
    if isinstance(option.type, click.Choice):
        assert values[0] in option.type.choices
    with pytest.raises(SystemExit) as stopped:
        parsing.parser.run([*arguments, "--help"])
    assert stopped.value.code == 0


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


def test_commands_and_flags_parse():
    commands = {command: flags or [""] for command, flags in RELEASE["commands"].items()}
    assert_all_work(
        assert_flag_parses, {name: flags for name, flags in commands.items() if not is_listed_as_removed(name)}
    )


def test_config_keys_load(tmp_path):
    def check(service, key):
        if not is_listed_as_removed(f"{service}.{key}"):
            load_config_key(service, key, RELEASE["config_keys"][service][key], tmp_path / "c.yaml")

    assert_all_work(check, RELEASE["config_keys"])


@pytest.mark.parametrize("section", ["environment_variables", "routes", "telemetry_names", "helm_values", "extras"])
def test_declared_names_remain(today, section):
    missing = set(RELEASE[section]) - set(getattr(today, section)())
    assert [name for name in missing if not is_listed_as_removed(name)] == []


def test_environment_switches_the_native_kernels_off(monkeypatch):
    monkeypatch.setenv("PACELINE_KERNELS", "torch")
    assert native.kernels(torch.float32, torch.device("cpu")) is None


def test_imports_resolve():
    internal = ("paceline.v1.draft", "paceline.v1.verifier", "paceline.v1.target")  # the workers' protocol
    public = {module: names for module, names in RELEASE["imports"].items() if not module.startswith(internal)}
    assert_all_work(lambda module, name: is_listed_as_removed(name) or getattr(import_module(module), name), public)


async def test_http_routes_are_served():
    async with small_cluster("fake", "fake") as (http, client):
        (model,) = await client.models()
        for route in RELEASE["routes"]:
            method, path = route.replace("{model:path}", model.id).split(" ", 1)
            if "{id}" in path:
                stored = await http.post("/v1/responses", json={"input": "Hi", "max_output_tokens": 1})
                path = path.replace("{id}", stored.json()["id"])
            if path.startswith(("/metrics", "/internal/neighbours")):
                continue  # only a replica has these; tests/unit/router/test_route_inventory.py calls them
            response = await http.request(method, path, json={} if method == "POST" else None)
            assert response.status_code not in {404, 405, 500}, route

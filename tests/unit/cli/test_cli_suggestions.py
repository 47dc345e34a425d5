"""A mistyped command, option, setting or environment variable gets its nearest match."""

import re
import shlex
from pathlib import Path

import paceline as package
import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.common.config.loading import load
from paceline.common.config.router import RouterConfig
from paceline.common.config.variables import NAMES, misspelt_variables
from paceline.common.runtime.programs.command import service_command
from paceline.common.types.errors import InvalidRequest
from paceline.local.spec import ClusterSpec, Configurations


def error_of(line):
    result = CliRunner().invoke(paceline, shlex.split(line))
    assert result.exit_code == 2
    return result.stderr.splitlines()[-1]


def refusal_of(*settings, config=None):
    with pytest.raises(InvalidRequest) as refused:
        Configurations(ClusterSpec(model="fake", settings=settings, config=config)).check()
    return str(refused.value)


def test_help_has_groups_and_begins_with_serve():
    _, _, _, *groups = CliRunner().invoke(paceline, ["--help"]).stdout.strip().split("\n\n")
    assert len(groups) > 1
    assert groups[0].splitlines()[1].split()[0] == "serve"


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("run qwen3", "`paceline serve` or `paceline chat`"),
        ("pull", "`paceline models fetch`"),
        ("list", "`paceline models list`"),
        ("ps", "`paceline status`"),
        ("help", "`paceline --help`"),
        ("models pull", "`paceline models fetch`"),
        ("models ls", "`paceline models list`"),
        ("models rm", "`paceline models remove`"),
        ("cache list", "`paceline cache ls`"),
    ],
)
def test_other_tools_verbs(line, meant):
    assert error_of(line).endswith(f". Did you mean {meant}?")


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("sevre", "serve"),
        ("model list", "models"),
        ("models lsit", "list"),
        ("learn rolback", "rollback"),
        ("--verison", "--version"),
        ("serve --prot 80", "--port"),
        ("serve --max-model-length 80", "--max-model-len"),
        ("generate --max_tokens 3", "--max-tokens"),
        ("cache stats --jsno", "--json"),
    ],
)
def test_mistyped_commands_and_options(line, meant):
    assert meant in error_of(line).partition("Did you mean")[2]


def test_an_unrelated_word_gets_no_suggestion():
    assert "Did you mean" not in error_of("zzz")


def test_a_service_suggests_an_option(capsys):
    with pytest.raises(SystemExit):
        service_command("router", "", RouterConfig).run(["--cnofig", "file"])
    assert "Did you mean '--config'?" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("router.max_sesions", "router.max_sessions"),
        ("router.max-sessions", "router.max_sessions"),
        ("ruoter.max_sessions", "router.max_sessions"),
        ("verifier.engin.threads", "verifier.engine.threads"),
        ("verifier.kv_tokens", "verifier.engine.kv_tokens"),
        ("verifier.api_keys_file", "router.api_keys_file"),
        ("router.engine.kv_tokens", "verifier.engine.kv_tokens"),
        ("router.model", "verifier.engine.model"),
        ("http_origins", "router.http_origins"),
    ],
)
def test_settings_on_the_command_line_and_in_a_file(tmp_path, key, meant):
    (tmp_path / "c.yaml").write_text(
        "".join(f"{{{name}: " for name in key.split(".")) + "3" + "}" * len(key.split("."))
    )
    for message in (refusal_of(f"{key}=3"), refusal_of(config=str(tmp_path / "c.yaml"))):
        assert meant in message.partition("did you mean ")[2]
        assert "drain_timeout_s" not in message


def test_a_service_takes_its_keys_without_its_name():
    with pytest.raises(InvalidRequest, match=r"did you mean max_sessions\b"):
        load(RouterConfig, None, ["router.max_sessions=3"])


def test_an_unrelated_key_gets_no_long_list():
    assert refusal_of("router.zzz=1").endswith("see docs/configuration.md")


@pytest.mark.parametrize(
    "key", ["cache.folder", "cache.redis", "router.audit.folder", "router.tool_format", "router.tls.cert_file"]
)
def test_empty_disables_a_setting(key):
    section, *names = key.split(".")
    value = Configurations(ClusterSpec(model="fake", cache="own", settings=(f"{key}=",))).of(section, {})
    for name in names:
        value = getattr(value, name)
    assert value == ""


@pytest.mark.parametrize("key", ["router.http_host", "verifier.engine.model", "router.max_tokens_limit"])
def test_other_settings_cannot_be_empty(key):
    assert refusal_of(f"{key}=").startswith(f"{key}: expected")


@pytest.mark.parametrize("name", ["PACELINE_APIKEY", "PACLINE_API_KEY", "paceline_api_key"])
def test_a_misspelt_variable_is_a_warning(name):
    result = CliRunner().invoke(paceline, ["models", "--help"], env={name: "secret", "PACELINE_API_KEY": None})
    assert result.exit_code == 0
    assert result.stderr.endswith("did you mean PACELINE_API_KEY?\n")
    assert "secret" not in result.stderr


def test_other_programs_variables_are_left_alone():
    names = ["PACELINE_ROUTER_PORT", "PACELINE_REDIS_SERVICE_HOST", "PIPELINE_HOME", "PACELINE_HOME", "PACELINE_"]
    assert not list(misspelt_variables(dict.fromkeys(names, "")))


def test_every_variable_of_the_source_is_known():
    source = "".join(path.read_text(encoding="utf-8") for path in Path(package.__file__).parent.rglob("*.py"))
    assert set(re.findall(r'(?:_ENV = |_VARIABLE = |envvar=|environ\.get\()"PACELINE_(\w+)"', source)) <= set(NAMES)

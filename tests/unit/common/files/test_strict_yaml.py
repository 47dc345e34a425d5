"""The YAML reader, through the configuration, guardrails and scenario files that use it."""

from pathlib import Path

import paceline
import pytest
import yaml
from paceline.autoscaler.capacity_simulator.sweep import Sweep
from paceline.common.config.loading import load
from paceline.common.config.router import RouterConfig
from paceline.common.files.strict_yaml import YamlError, parse_yaml
from paceline.common.types.errors import InvalidRequest
from paceline.local.spec import ClusterSpec, Configurations
from paceline.speculation.guardrails.rules import read_rules

from bench.readers.limits import alias_bomb


def values_of(text):
    return parse_yaml(text, "test").plain()


def cluster(folder, text, *settings, encoding="utf-8"):
    (folder / "c.yaml").write_text(text, encoding=encoding)
    return Configurations(ClusterSpec(model="org/m", config=str(folder / "c.yaml"), settings=settings))


def test_a_repeated_section_cannot_turn_authentication_off(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text("router:\n  api_keys_file: keys.yaml\nrouter:\n  cohorts: 1\n")
    with pytest.raises(InvalidRequest, match="'router' on line 1 is repeated on line 3"):
        Configurations(ClusterSpec(config=str(file)))


def test_a_repeat_is_found_in_a_list_and_in_quotes(tmp_path: Path) -> None:
    file = tmp_path / "guardrails.yaml"
    file.write_text("version: a\nrules:\n- name: a\n  'name': b\n")
    with pytest.raises(InvalidRequest, match="'name' on line 3 is repeated on line 4"):
        read_rules(str(file))


def test_a_repeat_is_found_in_an_override() -> None:
    with pytest.raises(InvalidRequest, match="'folder' on line 1 is repeated"):
        load(RouterConfig, None, ["audit={folder: a, folder: b}"])


def test_a_merged_key_may_be_overridden() -> None:
    assert values_of("a: &a {x: 1, y: 2}\nb: &b {<<: *a, x: 3}\nc: {<<: *b}")["c"] == {"x": 3, "y": 2}


def test_a_syntax_error_does_not_quote_the_line() -> None:
    with pytest.raises(YamlError, match="line 1") as caught:
        values_of("redis: redis://:hunter2@host: x")
    assert "hunter2" not in str(caught.value)


def test_a_no_break_space_is_pointed_out() -> None:
    with pytest.raises(YamlError, match="no-break space on line 1"):
        values_of("a:\N{NO-BREAK SPACE}1\nb: 2")


@pytest.mark.parametrize(
    "text",
    [
        "a: [1, -2.5, 0x1f, 1_000, 1e3, 1.0e+3, .inf, yes, Off, ~, '1', !!str 2, !!float 3, '']",
        "a: &a {x: 1}\nb: &b {x: 2, y: 2}\nc: {z: 3, <<: [*a, *b]}\nd: {'<<': 1}",
        "---\na: |\n  one\n  two\nb: >-\n  three\n  four\nc: {url: redis://h:1/0, d: }\n...\n",
    ],
)
def test_values_equal_those_of_pyyaml(text):
    assert values_of(text) == yaml.safe_load(text)


def test_json_escapes_of_an_emoji_are_joined():
    assert values_of('{"a": "\\ud83c\\udf0a"}') == {"a": "🌊"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"version: {alias_bomb()}", "line 1.*100,000 values"),
        (f"a: &a {'x' * 100_000}\nb: [{'*a,' * 11}]", "line 2.*characters"),
        ("a: &a {b: *a}", "line 1.*inside its own anchor"),
        ("a: " + "[" * 5000, "levels deep"),
        (f"a: &a {'[' * 20}{']' * 20}\nb: {'[' * 20}*a{']' * 20}", "line 2.*levels deep"),
        ("#" * (1 << 20) + "\n", "at most 1,048,576 bytes"),
        ("version: 1\n---\nversion: 2", "line 2.*second document"),
        ("version: 1\nrules: []\nrules: []", "line 2 is repeated on line 3"),
        ("rules:\n\t- a", "line 2.*a tab"),
        ("version: 1\n# \x1b", "line 2.*control character"),
        ("version: 1\n# caf\udce9", "line 2.*0xe9"),
    ],
    ids=lambda value: ascii(value[:20]),
)
def test_an_unsafe_file_is_refused(tmp_path, text, message):
    (tmp_path / "g.yaml").write_text(text, errors="surrogateescape")
    with pytest.raises(InvalidRequest, match=message) as caught:
        read_rules(str(tmp_path / "g.yaml"))
    assert "g.yaml" in str(caught.value)


@pytest.mark.parametrize("text", ["1.10", "010", "1_0", "2026-03-01", "2026-13-45", "0x10"])
def test_versions_and_dates_stay_text(tmp_path, text):
    (tmp_path / "g.yaml").write_text(f"version: {text}\nrules: [{{name: {text}, signal: drift, limit: 0.10}}]")
    book = read_rules(str(tmp_path / "g.yaml"))
    assert (book.version, book.rules[0].name, book.rules[0].limit) == (text, text, 0.1)
    assert cluster(tmp_path, f"verifier:\n  engine:\n    model_id: {text}").verifier.engine.model_id == text
    assert cluster(tmp_path, "", f"verifier.engine.model_id={text}").verifier.engine.model_id == text


def test_a_version_that_yaml_takes_for_a_base_60_number_is_valid(tmp_path):
    (tmp_path / "g.yaml").write_text("version: 10:30")
    assert read_rules(str(tmp_path / "g.yaml")).version == "10:30"


def test_an_empty_version_and_empty_rules_are_read(tmp_path):
    (tmp_path / "g.yaml").write_text("version:\nrules:\n# - {name: a}\n")
    book = read_rules(str(tmp_path / "g.yaml"))
    assert (book.version, book.rules) == ("none", ())


def test_off_is_text_only_where_it_is_a_choice():
    assert load(RouterConfig, None, ["telemetry.level=OFF"]).telemetry.level == "off"
    assert load(RouterConfig, None, ["telemetry.level=off"]).telemetry.level == "off"
    with pytest.raises(InvalidRequest, match=r"audit\.folder: expected text"):
        load(RouterConfig, None, ["audit.folder=off"])


def test_an_empty_section_changes_nothing(tmp_path):
    configs = cluster(tmp_path, "draft:\n#  max_sessions: 8\nverifier:\n  engine:\nrouter:\n  audit:\n  drafts:\n")
    configs.check()
    assert configs.verifier.engine.model == "org/m"
    (tmp_path / "q.yaml").write_text("goals:\nworkload:\nsweep:\n")
    assert load(Sweep, str(tmp_path / "q.yaml"), ["workload.rate=2"]) == Sweep(workload={"rate": 2})


def test_a_tenant_may_have_dots_and_a_key_may_be_dotted(tmp_path):
    text = "router:\n  audit.fsync_s: 3\n  tenant_content:\n    north.eu: hashes\n    42: hashes\n"
    router = cluster(tmp_path, text, "router.tenant_content.south.eu=ids").of("router", {})
    assert router.tenant_content == {"north.eu": "hashes", "42": "hashes", "south.eu": "ids"}
    assert router.audit.fsync_s == 3


def test_an_override_does_not_change_an_alias_of_its_section(tmp_path):
    (tmp_path / "q.yaml").write_text("goals: {verifiers: &pool {max: 9}, drafts: *pool}")
    goals = load(Sweep, str(tmp_path / "q.yaml"), ["goals.drafts.max=2"]).goals
    assert (goals.verifiers.max, goals.drafts.max) == (9, 2)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_encodings_and_line_ends_do_not_matter(tmp_path, encoding):
    configs = cluster(tmp_path, "verifier:\r\n  engine:\r\n    model_id: é\r\n", encoding=encoding)
    assert configs.verifier.engine.model_id == "é"


@pytest.mark.parametrize(
    "line",
    [
        "  cohorts: 7",
        "  cohortz: 1",
        "  affinity_redis: ${NO_SUCH_VARIABLE}",
        "  affinity_redis: [hunter2]",
        "  affinity_redis: *hunter2",
        "  affinity_redis: !hunter2",
        "  affinity_redis: !hunter2!x",
        "  telemetry: {otlp_headers: hunter2}",
        "  api_keys_file: [hunter2]",
        "  pk-live-hunter2: acme",
    ],
)
def test_an_error_gives_the_file_and_line_but_no_secret(tmp_path, line):
    with pytest.raises(InvalidRequest, match=r"c\.yaml.*line 3") as caught:
        cluster(tmp_path, f"router:\n  max_sessions: 1\n{line}\n", "router.max_waiting=1").check()
    assert "hunter2" not in str(caught.value)


def test_no_module_bypasses_the_loader() -> None:
    for path in Path(paceline.__file__).parent.rglob("*.py"):
        assert not any(call in path.read_text(encoding="utf-8") for call in ("yaml.safe_load", "yaml.load")), path

"""Every YAML reader refuses a repeated key and names both lines."""

from __future__ import annotations

from pathlib import Path

import paceline
import pytest
from paceline.config.loading import load
from paceline.config.router import RouterConfig
from paceline.config.strict_yaml import YamlError, load_yaml
from paceline.guardrails.rules import read_rules
from paceline.local.spec import ClusterSpec, Configurations
from paceline.types.errors import InvalidRequest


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
    assert load_yaml("a: &a {x: 1, y: 2}\nb: &b {<<: *a, x: 3}\nc: {<<: *b}")["c"] == {"x": 3, "y": 2}


def test_a_syntax_error_does_not_quote_the_line() -> None:
    with pytest.raises(YamlError, match="line 1") as caught:
        load_yaml("redis: redis://:hunter2@host: x")
    assert "hunter2" not in str(caught.value)


def test_a_no_break_space_is_pointed_out() -> None:
    with pytest.raises(YamlError, match="no-break space on line 1"):
        load_yaml("a:\N{NO-BREAK SPACE}1\nb: 2")


def test_no_module_bypasses_the_loader() -> None:
    for path in Path(paceline.__file__).parent.rglob("*.py"):
        assert not any(call in path.read_text(encoding="utf-8") for call in ("yaml.safe_load", "yaml.load")), path

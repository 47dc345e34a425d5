"""Paceline replaces its own unedited outputs, from any release, and nothing else."""

import json
import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.common.config.router import RouterConfig
from paceline.common.files import output_kinds as kinds
from paceline.common.files.completions import CompletionLog
from paceline.common.files.outputs import check_output, write_output
from paceline.common.types.errors import InvalidRequest
from paceline.local.run_folder import RunFolder
from paceline.router.serve.checks import check_config
from paceline.training.prompts import PROMPTS_FOLDER, write_prompts

FORMATS = Path(__file__).parents[3] / "compat/formats"
REPORT = (FORMATS / "58cdeba/eval.json").read_bytes()
SIMULATE = "simulate --set workload.duration_s=5 --set attainment=0"


def invoke(line):
    return CliRunner().invoke(paceline, line, catch_exceptions=False)


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def forget(path):
    """Leave the file as earlier releases wrote it, without a digest in an attribute or a comment."""
    content = path.read_bytes()
    path.unlink()
    path.write_bytes(content.partition(b"\n")[2] if content.startswith(b"# Written") else content)


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("58cdeba/eval.json", kinds.EVALUATION_REPORT),
        ("58cdeba/advice.json", kinds.ADVICE_REPORT),
        ("58cdeba/classifier.json", kinds.CLASSIFIER),
        ("58cdeba/completions.jsonl", kinds.COMPLETIONS),
        ("58cdeba/routes-state", kinds.ROUTES_STATE),
        ("6cae906/cache.answers.jsonl", kinds.COMPLETIONS),
        ("6cae906/cache", kinds.TARGET_CACHE),
        ("6cae906/run", kinds.TRAINING_RUN),
        ("6cae906/run/drafter", kinds.DRAFTER),
        ("cc9e22e/learn", kinds.LEARNER_FOLDER),
    ],
)
def test_outputs_of_earlier_releases_are_recognised_as_their_own_kind_only(name, kind, tmp_path):
    path = (shutil.copytree if (FORMATS / name).is_dir() else shutil.copy)(FORMATS / name, tmp_path / "out")
    check_output("--out", path, kind)
    with pytest.raises(InvalidRequest):
        check_output("--out", path, kinds.AUDIT_PAGE if path.is_file() else kinds.ADAPTER)


def test_an_empty_file_is_used_and_a_report_becomes_private(tmp_path):
    (path := tmp_path / "report.json").touch(0o644)
    for _ in range(2):
        write_output("--json", path, kinds.EVALUATION_REPORT, REPORT)
    assert (path.read_bytes(), mode(path), os.listdir(tmp_path)) == (REPORT, 0o600, ["report.json"])


def test_a_link_is_followed_and_kept(tmp_path):
    (link := tmp_path / "latest.json").symlink_to("report.json")
    for _ in range(2):
        write_output("--json", link, kinds.EVALUATION_REPORT, REPORT)
    assert (link.is_symlink(), (tmp_path / "report.json").read_bytes()) == (True, REPORT)


def test_an_edit_in_place_is_kept(tmp_path):
    write_output("--json", path := tmp_path / "report.json", kinds.EVALUATION_REPORT, REPORT)
    if not (hasattr(os, "listxattr") and any(name.startswith("user.") for name in os.listxattr(path))):
        pytest.skip("the file system has no extended attributes")
    path.write_bytes(REPORT.replace(b'"m"', b'"mine"'))
    with pytest.raises(InvalidRequest, match="was edited after Paceline wrote it; move or delete it"):
        write_output("--json", path, kinds.EVALUATION_REPORT, REPORT)


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_an_input_is_refused_under_another_name(link, tmp_path):
    (tmp_path / "a").write_bytes(REPORT)
    link(tmp_path / "a", tmp_path / "b")
    with pytest.raises(InvalidRequest, match="is an input"):
        check_output("--json", tmp_path / "b", kinds.EVALUATION_REPORT, [tmp_path / "a"])


def test_devices_and_pipes_are_written(tmp_path):
    write_output("--export", Path(os.devnull), kinds.EVALUATION_SET, b"x")
    os.mkfifo(pipe := tmp_path / "pipe")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        write_output("--export", pipe, kinds.EVALUATION_SET, b"x")
        assert reader.read() == b"x"


def test_redirected_standard_output_is_continued(tmp_path):
    (path := tmp_path / "log").write_text("earlier\n")
    with path.open("a") as log:
        command = [sys.executable, "-m", "paceline.cli.main", *SIMULATE.split(), "--values", "/dev/stdout"]
        subprocess.run(command, stdout=log, check=True)
    assert path.read_text().startswith("earlier\n")
    assert path.read_text().index("TTFT") < path.read_text().index("verifiers:")


def test_simulate_replaces_its_own_outputs_until_they_are_edited(tmp_path):
    values = tmp_path / "values.yaml"
    line = f"{SIMULATE} --values {values} --plots {tmp_path}"
    assert invoke(line).exit_code == 0
    for path in tmp_path.iterdir():
        forget(path)
    unsigned = values.read_text()
    assert invoke(line).exit_code == 0
    signed = values.read_text()
    assert yaml.safe_load(signed) == yaml.safe_load(unsigned)
    for edited in (signed.replace("replicas: ", "replicas: 1"), unsigned + "# mine\n", unsigned + "x: 1\n"):
        values.unlink()
        values.write_text(edited)
        assert (invoke(line).exit_code, values.read_text()) == (2, edited)


def test_a_plot_of_the_users_is_kept(tmp_path):
    pytest.importorskip("matplotlib.figure").Figure(figsize=(1, 1)).savefig(tmp_path / "timeline.png", dpi=130)
    with pytest.raises(InvalidRequest, match=r"timeline\.png exists and is not a plot"):
        check_output("--plots", tmp_path, kinds.SIMULATION_PLOTS)


@pytest.mark.parametrize("earlier_release", [False, True])
def test_a_log_folder_is_used_again_beside_the_users_files(earlier_release, tmp_path):
    texts = {
        "token": "t" * 43,
        "router.yaml": yaml.safe_dump(RouterConfig().model_dump(mode="json")),
        "api-keys.yaml": yaml.safe_dump({"sha256:00": {"tenant": "default", "admin": True}}),
    }
    mine = [tmp_path / name for name in (".token.new", "cluster.yaml", "learner.yaml")]
    for path in mine:
        path.write_text("mine")
    for _ in range(2):
        check_output("--log-dir", tmp_path, kinds.LOG_FOLDER)
        folder = RunFolder(tmp_path)
        paths = [Path(folder.add(name, text)) for name, text in texts.items()]
        folder.write_missing()
        assert {mode(path) for path in paths} == {0o600}
        (tmp_path / "router.log").write_text("a line\n")
        for path in paths * earlier_release:
            forget(path)
    assert [path.read_text() for path in mine] == ["mine"] * 3


def test_generated_prompts_are_replaced_but_not_the_users(tmp_path):
    forget(write_prompts(tmp_path, "chat", 3, seed=2))
    path = write_prompts(tmp_path, "chat", 2, seed=0)
    forget(path)
    path.write_text(path.read_text() + json.dumps({"turns": ["mine"]}) + "\n")
    with pytest.raises(InvalidRequest, match=r"chat\.jsonl exists"):
        check_output("--out", tmp_path, PROMPTS_FOLDER)


@pytest.mark.parametrize(
    ("setting", "name"), [("routes_state_folder", "routes.json"), ("guardrails_state_folder", "rules.json")]
)
def test_a_router_refuses_a_state_folder_with_a_users_file(setting, name, tmp_path):
    (path := tmp_path / name).write_text('{"version": "v1"}')
    settings = {setting: str(tmp_path), setting.replace("state_folder", "file"): str(path)}
    with pytest.raises(InvalidRequest, match=f"{setting}: {path} exists"):
        check_config(RouterConfig(verifiers=("127.0.0.1:1",), **settings))


def test_completions_are_private(tmp_path):
    (tmp_path / "empty").touch(0o644)
    for name in ("new", "empty"):
        with CompletionLog(tmp_path / name, {}):
            assert mode(tmp_path / name) == 0o600

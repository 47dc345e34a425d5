"""Every option and setting is declared as an input, an output or no path, and no output destroys a user's file."""

import importlib
import re
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.common.config.draft import DraftConfig
from paceline.common.config.learner import LearnerConfig
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import VerifierConfig
from paceline.common.runtime.programs.output_options import OutputPath
from paceline.local.pods.__main__ import cli as pods
from paceline.training.prompts.__main__ import command as prompts
from pydantic import BaseModel

from tools.docs.cli_reference import commands

# By the names of parameters. An output gets the type OutputPath and a line in OUTPUTS instead.
INPUTS = {
    "--ca-file", "--cert-file", "--key-file", "--cluster-token-file", "--tls", "--config", "--model", "--draft-model",
    "--drafter-checkpoint", "--chat-template", "--generation-config", "--json-schema", "--image", "--against",
    "--anchors", "--prices", "--answers", "--schema", "--baseline", "--scorer", "--measure", "--audit", "--gpu-report",
    "--prompts", "--init", "--plan", "--cache", "prompts", "file", "question", "model",
}  # fmt: skip
INPUTS_OF = {
    "--folder": {"usage", "audit", "failures", "replay", "learn status", "learn pin", "learn unpin", "learn rollback"},
    "folder": {
        "cache gc", "cache ls", "cache stats", "cache verify", "dataset register", "dataset verify", "drafter export",
        "drafter import",
    },
    "--out": {"dataset plan"},
    "--root": {"dataset verify"},
}  # fmt: skip
NOT_PATHS = {
    "--address", "--api-key", "--host", "--http", "--jaeger", "--redis", "--verifier", "--print-keda", "--namespace",
    "--max-model-len", "--served-model-name", "--override-generation-config", "--set", "--stop", "--speculation",
    "--drafter", "--system", "--regex", "--input-field", "--answer-field", "--since", "--until", "--tenant", "--by",
    "--claim", "--verifier-pool", "--draft-pool", "--token-ids", "--service", "--name", "--device", "--part",
    "--layers", "--dtype", "--weights", "engine_args", "prompt", "name", "address", "request_id", "lookup_id",
}  # fmt: skip

RUN_FILES = ["recipe.json", "log.jsonl", "state.pt", "targets.bin", "targets-1.done", "drafter/config.json"]
LOG_FILES = ["router.yaml", "verifier-0.yaml", "draft-7.yaml", "token", "metrics-token", "api-keys.yaml", "router.log"]
DRAFTER_FILES = ["config.json", "model.safetensors"]
# For each output, the other arguments that its command needs, and names that it would replace if it is a folder.
OUTPUTS = {
    ("serve", "--log-dir"): ("--model fake: --api-key k --learn", [*LOG_FILES, "learner.yaml"]),
    ("up", "--log-dir"): ("--model fake: --api-key k", LOG_FILES),
    ("routes train", "--output"): ("in", []),
    ("eval", "--json"): ("in", []),
    ("eval", "--plots"): ("in", ["acceptance.png", "survival.png"]),
    ("simulate", "--values"): ("", []),
    ("simulate", "--plots"): ("", ["variants.png", "timeline.png"]),
    ("audit", "--html"): ("id --folder in", []),
    ("audit", "--export"): ("--folder in", []),
    ("advise", "--json"): ("in", []),
    ("advise", "--html"): ("in", []),
    ("adapt", "--out"): ("--model in", DRAFTER_FILES),
    ("learn", "--folder"): ("--tenant a", ["state.json", "runs/000001/notes"]),
    ("dataset capture", "--out"): ("--prompts in", ["manifest.json", "shard-00000.bin"]),
    ("dataset capture", "--root"): ("--prompts in --out new", ["shard-00000.bin"]),
    ("dataset capture", "--completions"): ("--prompts in --out new", []),
    ("train", "--out"): ("--cache in", RUN_FILES),
    ("drafter export", "out"): ("in", DRAFTER_FILES),
    ("drafter import", "out"): ("in", DRAFTER_FILES),
    ("training.prompts", "--out"): ("--count 1", ["code.jsonl"]),
    ("local.pods", "--output"): ("draft --config in --plan in", []),
}
MODULES = {
    "advise": "evaluation.advisor",
    "adapt": "training.learner.offline",
    "dataset capture": "training.capture",
    "train": "training",
    "drafter export": "drafters.hidden",
    "drafter import": "drafters.hidden",
    "training.prompts": "training.prompts",
    "local.pods": "local.pods",
}
USERS_CONTENTS = [b"mine", b'{"model": "mine"}\n', b"\x89PNG\xff\0"]

READ_SETTINGS = re.compile(r".*_file|checkpoint|.*\.checkpoint")
WRITTEN_SETTINGS = {  # a new one needs a test, beside its service's, that a user's file in it survives
    "audit.folder", "audit.anchors", "guardrails_state_folder", "routes_state_folder", "budget_state_folder",
    "learn_folder", "folder", "capture.folder", "cache.folder", "cache.more_folders",
}  # fmt: skip


def undeclared(tree):
    """Return the parameters that take free text or a path, and are in none of the tables."""
    found = []
    for name, command in tree:
        for parameter in command.params:
            option, kind = parameter.opts[0], parameter.type
            if isinstance(kind, click.Choice) or re.match("integer|float|boolean", kind.name):
                continue
            is_input = option in INPUTS or name in INPUTS_OF.get(option, ())
            is_text = option in NOT_PATHS and not isinstance(kind, click.Path) and kind.name != "Path"
            if (name, option) not in OUTPUTS and (isinstance(kind, OutputPath) or not (is_input or is_text)):
                found.append(f"{name} {option}")
    return found


def test_every_option_is_declared():
    tree = [(name.removeprefix("paceline "), command) for name, command in commands()]
    assert undeclared([*tree, ("training.prompts", prompts), ("local.pods", pods)]) == []


@pytest.mark.parametrize("kind", [str, Path, click.Path(), click.File("w")])
@pytest.mark.parametrize("option", ["--save", "--out", "--folder"])
def test_a_new_option_must_be_declared(option, kind):
    command = click.Command("new", params=[click.Option([option], type=kind)])
    assert undeclared([("new", command)]) == [f"new {option}"]


def path_settings(schema, prefix=""):
    for name, field in schema.model_fields.items():
        if isinstance(field.default, BaseModel):
            yield from path_settings(type(field.default), f"{prefix}{name}.")
        elif re.search(r"(^|_)(files?|folders?|dirs?|paths?|anchors|checkpoint)$", name):
            yield prefix + name


def test_every_path_setting_is_declared():
    schemas = (RouterConfig, VerifierConfig, DraftConfig, LearnerConfig)
    settings = {name for schema in schemas for name in path_settings(schema)}
    assert {name for name in settings if not READ_SETTINGS.fullmatch(name)} == WRITTEN_SETTINGS


def run(name, arguments, capsys):
    if name not in MODULES:
        result = CliRunner().invoke(paceline, [*name.split(), *arguments], catch_exceptions=False)
        return result.exit_code, result.stderr
    subcommand = name.split()[1:] if name.startswith("drafter") else []
    exit_code = importlib.import_module(f"paceline.{MODULES[name]}.__main__").main([*subcommand, *arguments])
    return exit_code, capsys.readouterr().err


@pytest.mark.parametrize("linked", [False, True])
@pytest.mark.parametrize("output", OUTPUTS, ids=" ".join)
def test_a_users_file_is_refused_before_any_work(output, linked, tmp_path, monkeypatch, capsys):
    (name, option), (others, members) = output, OUTPUTS[output]
    for number, (member, content) in enumerate((member, text) for member in members or [""] for text in USERS_CONTENTS):
        (folder := tmp_path / str(number)).mkdir()
        monkeypatch.chdir(folder)
        (path := Path("mine", member)).parent.mkdir(parents=True, exist_ok=True)
        if linked:
            path.symlink_to(folder / "elsewhere")
        path.write_bytes(content)
        before = sorted(folder.rglob("*"))
        exit_code, error = run(name, [*others.split(), *[option] * option.startswith("-"), "mine"], capsys)
        assert (exit_code, path.read_bytes(), sorted(folder.rglob("*"))) == (2, content, before), (member, error)
        assert re.search(rf"mine\b.*{re.escape(member.partition('/')[0])}.*choose another", error), error

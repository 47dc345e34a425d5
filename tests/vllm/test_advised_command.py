"""vLLM accepts the command that ``paceline advise --emit vllm`` writes, with the drafter that it says to export."""

import dataclasses
import json
from pathlib import Path

import pytest
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.__main__ import main as drafter_command
from paceline.engine.loader.identity import fingerprint
from paceline.evaluation.advisor.advice import DrafterOption, Method, Target
from paceline.vllm_adapter.release import SUPPORTED_RELEASES
from vllm.config import SpeculativeConfig
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.entrypoints.cli.serve import ServeSubcommand
from vllm.utils.argparse_utils import FlexibleArgumentParser

from tests.unit.drafters import eagle_kit, hidden_kit
from tests.unit.evaluation.advisor.emit_kit import CHECKPOINTS, K, emitted, noted_commands, shell_words


@pytest.fixture(scope="module")
def parser() -> FlexibleArgumentParser:
    parser = FlexibleArgumentParser()
    ServeSubcommand().subparser_init(parser.add_subparsers(dest="subparser"))
    return parser


@pytest.fixture
def target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Target:
    monkeypatch.chdir(tmp_path)  # where the drafter is exported
    return Target(str(hidden_kit.write_target(tmp_path / "the target's")), "target")


def engine_args(parser: FlexibleArgumentParser, text: str) -> AsyncEngineArgs:
    program, *words = shell_words(text)
    assert program == "vllm"
    parsed = parser.parse_args(words)
    ServeSubcommand().validate(parsed)
    parsed.model = parsed.model_tag
    return AsyncEngineArgs.from_cli_args(parsed)


def speculative_config(parser: FlexibleArgumentParser, text: str) -> SpeculativeConfig | None:
    return engine_args(parser, text).create_engine_config().speculative_config


def make_candidate(method: Method, target: Target, folder: Path) -> DrafterOption:
    if method == "model":
        hidden_kit.write_target(folder, seed=1)
    elif method in CHECKPOINTS:
        bound = {"target_model": target.model, "target_fingerprint": fingerprint(Path(target.model), None)}
        if method == "eagle3":
            checkpoint.save(folder, eagle_kit.small_eagle(dataclasses.replace(eagle_kit.CONFIG, **bound)))
        else:
            config = hidden_kit.dflash() if method == "dflash" else hidden_kit.CONFIG
            checkpoint.save(folder, hidden_kit.small_drafter(dataclasses.replace(config, **bound)))
    return DrafterOption(method, method, "" if method == "ngram" else str(folder))


# vLLM starts a process to inspect each drafter's architecture, which is too slow for the quick tests.
@pytest.mark.parametrize(
    "method", [*(pytest.param(method, marks=pytest.mark.quick) for method in ("ngram", "model")), *CHECKPOINTS]
)
def test_vllm_selects_the_method(
    method: Method, parser: FlexibleArgumentParser, target: Target, tmp_path: Path
) -> None:
    text = emitted("vllm", make_candidate(method, target, tmp_path / "my drafter"), target).text
    for words in noted_commands(text):
        assert words[:2] == ["paceline", "drafter"]
        assert drafter_command(words[2:]) == 0
    config = speculative_config(parser, text)
    assert config is not None
    assert (config.method, config.num_speculative_tokens) == ("draft_model" if method == "model" else method, K)


@pytest.mark.quick
def test_plain_serving(parser: FlexibleArgumentParser, target: Target) -> None:
    result = emitted("vllm", None, target)
    assert speculative_config(parser, result.text) is None
    assert all(release in result.checked_against for release in SUPPORTED_RELEASES)


def test_revisions(parser: FlexibleArgumentParser, target: Target, tmp_path: Path) -> None:
    args = engine_args(parser, emitted("vllm", DrafterOption("small", "model", "owner/small@v1")).text)
    assert (args.model, args.revision) == ("owner/large", "v2")
    # A local folder replaces the repository, so that nothing is downloaded.
    draft = make_candidate("model", target, tmp_path / "draft").model
    text = emitted("vllm", DrafterOption("small", "model", "owner/small@v1"), target).text.replace("owner/small", draft)
    config = speculative_config(parser, text)
    assert config is not None
    assert config.revision == "v1"


@pytest.mark.quick
def test_vllm_refuses_wrong_settings(parser: FlexibleArgumentParser, target: Target, tmp_path: Path) -> None:
    text = emitted("vllm", make_candidate("model", target, tmp_path / "draft"), target).text
    with pytest.raises(SystemExit):
        engine_args(parser, text.replace("--speculative-config", "--speculation-config"))
    with pytest.raises(ValueError, match="num_draft_tokens"):
        speculative_config(parser, text.replace("num_speculative_tokens", "num_draft_tokens"))
    path = tmp_path / "draft/config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"vocab_size": 2 * hidden_kit.VOCAB}))
    with pytest.raises(ValueError, match="same vocabulary size"):  # as the comment warns
        speculative_config(parser, text)

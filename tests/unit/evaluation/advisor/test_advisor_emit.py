"""What is emitted for each system. tests/deploy and tests/vllm run the parsers of Helm, llama.cpp and vLLM on it."""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import click
import pytest
import yaml
from paceline.cli.serving import serve
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.selection import auto_model, draft_weights, drafter_names
from paceline.engine.loader.names import DEMO_REPOSITORY, DEMO_REVISION
from paceline.evaluation.advisor.advice import DrafterOption, Method, Target
from paceline.evaluation.advisor.emit import SYSTEMS, up_command
from paceline.local.auto_draft import is_choice_open
from paceline.local.spec import SHIPPED, ClusterSpec, Configurations

from tests.unit.evaluation.advisor.emit_kit import (
    AWKWARD,
    CHECKPOINTS,
    DRAFT,
    METHODS,
    TARGET,
    candidate_of,
    emitted,
    noted_commands,
    shell_words,
)

SUPPORTED = {
    "paceline": set(METHODS),
    "helm": set(METHODS),
    "vllm": {"ngram", "model", *CHECKPOINTS},
    "sglang": {"ngram", "model", "dspark"},
    "tgi": {"ngram"},
    "llama.cpp": {"ngram", "model", "self"},
}
SERVERS = ("vllm", "sglang", "tgi", "llama.cpp")
DEMO = Target("demo", "SmolLM2-135M-Instruct")
NGRAM = DrafterOption("ngram", "ngram")


def cluster_of(words: list[str]) -> tuple[ClusterSpec, Configurations]:
    assert words[:2] == ["paceline", "serve"]
    fields = serve.command.make_context("up", words[2:]).params
    names = fields.keys() - {"restart", "autoscale", "demo", "measure", "no_color"}
    spec = serve.build_spec(**{name: fields[name] for name in names})
    configs = Configurations(spec)
    configs.check()
    return spec, configs


def words_for_file(text: str, folder: Path) -> list[str]:
    (folder / "up.yaml").write_text(text)
    (words,) = noted_commands(text)
    return [str(folder / "up.yaml") if word == "FILE" else word for word in words]


def body(text: str) -> str:
    return "".join(line for line in text.splitlines(keepends=True) if not line.startswith("#"))


@pytest.mark.parametrize("form", ["command", "file"])
@pytest.mark.parametrize(
    ("target", "method"),
    [
        (target, method)
        for target in (DEMO, replace(TARGET, weights="int8"), replace(TARGET, engine="vllm"))
        for method in (None, *METHODS)
        if (target.engine, method) != ("vllm", "self")
    ],
)
def test_paceline_serves_the_candidate(form: str, target: Target, method: Method | None, tmp_path: Path) -> None:
    candidate = candidate_of(method, tmp_path)
    if form == "file":
        words = words_for_file(emitted("paceline", candidate, target).text, tmp_path)
    else:
        words = shell_words(up_command(target, candidate))
    spec, configs = cluster_of(words)
    engine, draft = configs.verifier.engine, configs.draft
    assert (engine.model, engine.weights, engine.name) == (target.model, target.weights, target.engine)
    assert spec.drafts == (1 if candidate else 0)
    assert not is_choice_open(spec)
    assert "ngram" in drafter_names(draft)
    assert auto_model(draft) == {None: "", "ngram": "", "self": "model"}.get(method, method)
    checkpoints = (str(tmp_path / method),) if method in CHECKPOINTS and method else ()
    assert configs.verifier.projectors == checkpoints
    if checkpoints:
        assert (draft.hidden.checkpoint, draft.hidden.target) == (*checkpoints, target.model)
    loaded = draft.loaded_engine
    assert (loaded and loaded.model) == {"model": DRAFT, "self": target.model}.get(method or "")
    assert (draft_weights(draft) == "int4") == (method == "self")
    shares_gpu = target.engine == "vllm" and method not in {None, "ngram"}
    assert ("cuda" in configs.draft_devices()) == shares_gpu
    assert not engine.vllm.args  # `up` derives the target's share from the GPU


def test_paceline_refuses_a_wrong_option_or_key(tmp_path: Path) -> None:
    candidate = candidate_of("model", tmp_path)
    with pytest.raises(click.NoSuchOption):
        cluster_of(shell_words(up_command(TARGET, candidate).replace("--draft-model", "--draft-name")))
    with pytest.raises(InvalidRequest, match="projector"):
        cluster_of(words_for_file(emitted("paceline", candidate).text.replace("projectors", "projector"), tmp_path))


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("system", SYSTEMS)
def test_a_missing_method_is_named_and_leaves_plain_serving(system: str, method: Method, tmp_path: Path) -> None:
    result, plain = emitted(system, candidate_of(method, tmp_path)), emitted(system, None)
    assert plain.supported
    assert result.supported == (method in SUPPORTED[system]) == ("NOT SUPPORTED" not in result.text)
    assert result.checked_against in result.text.replace("\n# ", " ")
    assert ("not run" in result.checked_against) == (system in {"sglang", "tgi"})
    if system in SERVERS:
        assert (body(result.text) != body(plain.text)) == result.supported


@pytest.mark.parametrize("system", SYSTEMS)
def test_only_paceline_serves_a_draft_with_another_tokenizer(system: str) -> None:
    result = emitted(system, DrafterOption("small", "model", DRAFT, is_translated=True))
    assert result.supported == (system not in SERVERS) == ("owner/small" in body(result.text))
    assert result.supported or "another tokenizer" in result.text


@pytest.mark.parametrize("system", SYSTEMS)
def test_only_paceline_speculates_if_every_fixed_length_loses(system: str, tmp_path: Path) -> None:
    candidate = candidate_of("ngram" if system == "tgi" else "model", tmp_path)
    result = emitted(system, candidate, k=0)
    assert result.supported
    assert body(result.text) == body(emitted(system, None if system in SERVERS else candidate).text)
    assert ("no fixed one" in result.text.replace("\n# ", " ")) == (system in SERVERS)


@pytest.mark.parametrize(
    ("system", "method", "options"),
    [
        ("tgi", "ngram", "--speculate 3"),
        ("sglang", "ngram", "algorithm NGRAM, ngram-max-bfs-breadth 1, num-draft-tokens 4"),
        (
            "sglang",
            "model",
            (
                "algorithm STANDALONE, draft-model-path owner/small, draft-model-revision v1, num-steps 3, "
                "eagle-topk 1, num-draft-tokens 4"
            ),
        ),
        (
            "sglang",
            "dspark",
            "algorithm DSPARK, draft-model-path ./dspark-deepspec, dspark-block-size 3, num-draft-tokens 4",
        ),
    ],
)
def test_documented_options(system: str, method: Method, options: str, tmp_path: Path) -> None:
    expected = f"text-generation-launcher --model-id owner/large --revision v2 {options}"
    if system == "sglang":
        expected = "python -m sglang.launch_server --model-path owner/large --revision v2"
        expected += "".join(f" --speculative-{option}" for option in options.split(", "))
    assert shell_words(emitted(system, candidate_of(method, tmp_path)).text) == expected.split()


def test_sglang_cannot_take_a_reduced_draft_vocabulary() -> None:
    result = emitted("sglang", DrafterOption("shipped", "dspark", str(SHIPPED["demo"])), DEMO)
    assert not result.supported
    assert "49152" in result.text


@pytest.mark.parametrize("system", SERVERS)
def test_pacelines_own_names_are_translated(system: str) -> None:
    text = emitted(system, None, replace(DEMO, weights="int4")).text
    words = noted_commands(text)[0] if system == "llama.cpp" else shell_words(text)
    assert {DEMO_REPOSITORY, DEMO_REVISION} <= set(words)
    assert "--weights int4" in text

    truncated = emitted(system, NGRAM, replace(DEMO, model="demo@layers=2"))
    assert (truncated.supported, body(truncated.text)) == (False, "")
    assert not emitted(system, DrafterOption("short", "model", "demo@layers=2"), DEMO).supported

    text = emitted(system, NGRAM, replace(TARGET, model="owner/large-GGUF:Q8_0")).text
    assert ("owner/large-GGUF:Q8_0" in shell_words(text)) == (system == "llama.cpp") == ("safetensors" not in text)


@pytest.mark.parametrize("method", ["model", "self"])
@pytest.mark.parametrize("weights", ["", "int8", "int4"])
@pytest.mark.parametrize("model", ["demo", "/a/same", "/a/same.gguf"])
def test_each_gguf_file_is_made_once(model: str, weights: str, method: Method, tmp_path: Path) -> None:
    text = emitted("llama.cpp", candidate_of(method, tmp_path, "/b/same"), Target(model, "same", weights)).text
    made = [words[-2 if words[0] == "llama-quantize" else -1] for words in noted_commands(text)]
    assert len(made) == len(set(made))
    assert {word for word in shell_words(text) if word.endswith(".gguf")} <= {model, *made}


@pytest.mark.parametrize("system", ["paceline", "helm"])
def test_the_vllm_engine_has_no_native_quantisation(system: str) -> None:
    assert not emitted(system, None, replace(TARGET, engine="vllm", weights="int8")).supported
    assert not emitted(system, DrafterOption("self", "self"), replace(TARGET, engine="vllm")).supported


@pytest.mark.parametrize("method", ["ngram", "model", "dspark"])
@pytest.mark.parametrize("system", SYSTEMS)
def test_users_text_stays_text(system: str, method: Method, tmp_path: Path) -> None:
    def parsed(name: str) -> str:
        candidate = DrafterOption(name, method, str(tmp_path / "drafts" / name))
        text = emitted(system, candidate, Target(str(tmp_path / name), name)).text
        return json.dumps(shell_words(text) if system in SERVERS else yaml.safe_load(text))

    once = json.dumps(AWKWARD)[1:-1]
    twice = json.dumps(once)[1:-1]  # within vLLM's JSON argument
    assert parsed(AWKWARD).replace(twice, "NAME").replace(once, "NAME") == parsed("NAME")


def test_up_command_quotes_names() -> None:
    words = shell_words(up_command(Target(AWKWARD, "id"), DrafterOption("draft", "model", AWKWARD)))
    spec, _ = cluster_of(words)
    assert spec.model == spec.draft_model == AWKWARD


def test_relative_paths_become_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "owner/large").mkdir(parents=True)
    text = emitted("paceline", None, Target("owner/large@layers=2", "large")).text
    assert yaml.safe_load(text)["verifier"]["engine"]["model"] == f"{tmp_path}/owner/large@layers=2"
    assert shell_words(emitted("vllm", None, Target("-x", "x")).text) == ["vllm", "serve", f"{tmp_path}/-x"]


def test_an_unknown_system_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="sglang"):
        emitted("other", None)


def test_torch_is_not_imported() -> None:
    modules = "paceline.local.catalogue, paceline.evaluation.advisor.emit, paceline.local.gpu.cards"
    subprocess.run([sys.executable, "-c", f"import sys, {modules}; assert 'torch' not in sys.modules"], check=True)

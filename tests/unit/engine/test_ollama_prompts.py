"""The SYSTEM, MESSAGE and TEMPLATE lines of Ollama's models, and their names."""

import json
from pathlib import Path

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import Toolbox
from paceline.engine.loader import ollama
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.loader.tokenizer import served_files
from paceline.local.spec import ClusterSpec, Configurations
from paceline.text.adaptation.probes import TOOL
from paceline.text.chat import ChatTemplate
from paceline.text.templates import CompiledTemplate

from tests.support.ollama_store import add_model
from tests.support.scripted_model import Script, scripted_cluster, tokenizer_files
from tests.unit.text.test_adaptation import FAIL, HABITS, source

TEMPLATES = Path(__file__).parents[2] / "models" / "chat_templates"
SYSTEM = {"role": "system", "content": "You are a harbour pilot. '{{ 1 }}' \\n $x\n%} 海 🌊"}
OWN_SYSTEM = {"role": "system", "content": "Be brief."}
HISTORY = [{"role": "user", "content": "Tide?"}, {"role": "assistant", "content": "High."}]
QUESTION = {"role": "user", "content": "Wind?"}
SPECIAL = {"bos_token": "<b>", "eos_token": "<e>"}


def load(folder, jinja, **layers):
    """Return the stored files, the served ones and the warnings."""
    files = tokenizer_files() | {"chat_template.jinja": jinja}
    for name, content in files.items():
        (folder / name).write_bytes(content)
    (folder / "config.json").write_text("{}")
    manifest = ollama.manifest_of(add_model(folder, "pilot:latest", None, **layers), "pilot")
    warnings = []
    return files, served_files(LocalModel(folder, "pilot", ollama_manifest=manifest), warnings.append), warnings


@pytest.mark.parametrize(
    "family", ["qwen", "llama", "gemma", "gemma-3", "mistral", "phi", "granite", "deepseek", "gpt-oss"]
)
def test_a_chat_begins_as_in_ollama(tmp_path, family):
    layers = {"system": SYSTEM["content"].encode(), "messages": json.dumps(HISTORY).encode()}
    stored, served, warnings = load(tmp_path, (TEMPLATES / f"{family}.jinja").read_bytes(), **layers)
    original, extended = ChatTemplate(stored, SPECIAL), ChatTemplate(served, SPECIAL)
    for tools in (None, Toolbox(json.dumps([TOOL]))):
        assert extended.render([QUESTION], tools) == original.render([SYSTEM, *HISTORY, QUESTION], tools)
        own = extended.render([OWN_SYSTEM, QUESTION], tools)
        assert own == original.render([OWN_SYSTEM, *HISTORY, QUESTION], tools)
    assert extended.tool_format == original.tool_format
    assert warnings == []


@pytest.mark.parametrize("habit", ["no system", "no system with tools", "one system", "alternates"])
def test_the_lines_are_adapted_like_a_requests_own_messages(tmp_path, habit):
    history = [{"role": "system", "content": "Be kind."}, *HISTORY[::-1]]
    _, served, _ = load(
        tmp_path, source(HABITS[habit]).encode(), system=b"Pilot.", messages=json.dumps(history).encode()
    )
    prompt = ChatTemplate(served, SPECIAL).render([QUESTION], Toolbox(json.dumps([TOOL])))
    assert [prompt.count(text) for text in ("Pilot.", "Be kind.", "High.", "Tide?", "Wind?")] == [1] * 5


def test_a_program_that_only_runs_the_served_template_applies_them_too(tmp_path):
    _, served, _ = load(tmp_path, (TEMPLATES / "qwen.jinja").read_bytes(), system=SYSTEM["content"].encode())
    assert SYSTEM["content"] in CompiledTemplate(ChatTemplate(served, SPECIAL).source).run(messages=[QUESTION])


def test_an_error_counts_only_the_requests_messages(tmp_path):
    jinja = source(("'Wind' in text", FAIL)).encode()
    _, served, _ = load(tmp_path, jinja, system=b"Pilot.", messages=json.dumps(HISTORY).encode())
    with pytest.raises(InvalidRequest, match=r"^messages\.2: "):
        ChatTemplate(served, SPECIAL).render([*HISTORY, QUESTION])


@pytest.mark.parametrize(("layers", "line"), [({"system": b"\xff"}, "SYSTEM"), ({"messages": b"[1]"}, "MESSAGE")])
def test_a_model_with_an_unreadable_line_is_refused(tmp_path, layers, line):
    with pytest.raises(InvalidRequest, match=f"{line} text cannot be read"):
        load(tmp_path, (TEMPLATES / "qwen.jinja").read_bytes(), **layers)


def test_a_go_template_is_a_warning(tmp_path):
    _, _, warnings = load(tmp_path, (TEMPLATES / "qwen.jinja").read_bytes(), template=b"{{ .Prompt }}")
    assert ["TEMPLATE is ignored" in line for line in warnings] == [True]


@pytest.mark.parametrize("served_as", ["pilot", "pilot:latest", "blob"])
async def test_the_default_tag_is_optional(tmp_path, monkeypatch, served_as):
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    blob = add_model(tmp_path, "pilot:latest", None)
    add_model(tmp_path, "pilot:8b", None, b"other")
    aliases = Configurations(ClusterSpec(model=str(blob) if served_as == "blob" else served_as)).router.model_aliases
    async with scripted_cluster(Script("Aye."), model_aliases=aliases) as served:
        for name, status in (("pilot", 200), ("pilot:latest", 200), ("pilot:8b", 404)):
            response = await served.http.post("/v1/chat/completions", json={"model": name, "messages": [QUESTION]})
            assert response.status_code == status


def test_another_tag_is_not_the_default(tmp_path, monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    add_model(tmp_path, "pilot:8b", None)
    assert list(Configurations(ClusterSpec(model="pilot:8b")).router.model_aliases) == ["pilot:8b"]

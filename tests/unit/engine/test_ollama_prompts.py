"""The SYSTEM, MESSAGE and TEMPLATE lines of Ollama's models, and their names."""

import json
from pathlib import Path

import pytest
from paceline.engine.loader import ollama
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.loader.tokenizer import served_files
from paceline.local.spec import ClusterSpec, Configurations
from paceline.text.adaptation.probes import TOOL
from paceline.text.chat import ChatTemplate
from paceline.types.requests import Toolbox

from tests.ollama_store import add_model
from tests.scripted_model import Script, scripted_cluster, tokenizer_files

TEMPLATES = Path(__file__).parents[2] / "congruence" / "chat_templates"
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


@pytest.mark.parametrize("family", ["qwen", "llama", "gemma-3", "mistral", "phi", "granite", "deepseek", "gpt-oss"])
def test_a_chat_begins_as_in_ollama(tmp_path, family):
    layers = {"system": SYSTEM["content"].encode(), "messages": json.dumps(HISTORY).encode()}
    stored, served, _ = load(tmp_path, (TEMPLATES / f"{family}.jinja").read_bytes(), **layers)
    original, extended = ChatTemplate(stored, SPECIAL), ChatTemplate(served, SPECIAL)
    assert extended.render([QUESTION]) == original.render([SYSTEM, *HISTORY, QUESTION])
    assert extended.render([OWN_SYSTEM, QUESTION]) == original.render([OWN_SYSTEM, *HISTORY, QUESTION])
    assert extended.tool_format == original.tool_format


@pytest.mark.parametrize(
    ("family", "layers", "warning"),
    [
        ("qwen", {"system": b"\xff"}, "SYSTEM text is ignored"),
        ("qwen", {"messages": b"[1]"}, "MESSAGE text is ignored"),
        ("qwen", {"template": b"{{ .Prompt }}"}, "TEMPLATE is ignored"),
        ("gemma", {"system": b"Pilot."}, "SYSTEM text is ignored"),
        ("gemma-3", {"system": b"Pilot."}, "requests that have tools"),
    ],
)
def test_what_is_dropped_is_a_warning(tmp_path, family, layers, warning):
    _, served, warnings = load(tmp_path, (TEMPLATES / f"{family}.jinja").read_bytes(), **layers)
    assert [warning in line for line in warnings] == [True]
    assert "Wind?" in ChatTemplate(served, SPECIAL).render([QUESTION])


def test_a_template_with_its_own_tool_format_needs_no_warning(tmp_path):
    template = b"{{ tools | tojson }}<tool_call>arguments</tool_call>"
    template += b"{% for m in messages %}{{ m.role }}:{{ m.content }}{% endfor %}"
    _, served, warnings = load(tmp_path, template, system=b"Pilot.")
    assert warnings == []
    assert "system:Pilot." in ChatTemplate(served, SPECIAL).render([QUESTION], Toolbox(json.dumps([TOOL])))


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

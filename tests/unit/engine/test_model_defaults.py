"""The sources of a model's sampling defaults and chat template, and their precedence."""

import json

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams
from paceline.engine.fake.tokenizer import IM_END, fake_tokenizer_files
from paceline.engine.loader import ollama
from paceline.engine.loader.checkpoint.model_files import FROM_GGUF
from paceline.engine.loader.defaults.family_sampling import FAMILIES, family_of
from paceline.engine.loader.defaults.suppressed_tokens import suppressed_tokens
from paceline.engine.loader.defaults.template_files import load_template
from paceline.engine.loader.overrides import Overrides
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.loader.tokenizer import end_token_ids, served_files
from paceline.text.codec import TextCodec

from tests.support.ollama_store import add_model
from tests.support.scripted_model import Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import ASK, THOUGHT, chat
from tests.unit.router.chat.test_base_models import BOS, with_bos

QWEN3 = {"temperature": 0.6, "top_k": 20, "top_p": 0.95}
OLLAMA = {"temperature": 0.8, "top_k": 40, "top_p": 0.9}
TEMPLATE = "{% for message in messages %}é\n{{ message.content }}<|im_end|>{% endfor %}"
NOT_OLLAMA = object()


def model_in(folder, model_type="qwen3", stored=None, parameters=NOT_OLLAMA, files=None, **overrides):
    for name, content in (files or tokenizer_files()).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(content)
    (folder / "config.json").write_text(json.dumps({"model_type": model_type}))
    (folder / "generation_config.json").write_text(json.dumps(stored or {}))
    manifest = None
    if parameters is not NOT_OLLAMA:
        add_model(folder, "other:latest", {"temperature": 9})  # it shares the blob
        manifest = ollama.manifest_of(add_model(folder, "tide:latest", parameters), "Tide")
    return LocalModel(folder, "tide", ollama_manifest=manifest, overrides=Overrides(**overrides))


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, QWEN3),
        ({"model_type": "olmo2"}, {}),
        ({"stored": {"temperature": 0.3, "presence_penalty": 1}}, {"temperature": 0.3}),
        ({"parameters": None}, QWEN3),
        ({"parameters": None, "model_type": "olmo2"}, OLLAMA),
        ({"parameters": {"top_k": -1, "repeat_penalty": 1.1}}, QWEN3 | {"top_k": 0, "repetition_penalty": 1.1}),
        ({"parameters": {"top_k": 5.0}, "stored": {"top_k": 7, "top_p": 0.5}}, OLLAMA | {"top_k": 5, "top_p": 0.5}),
        ({"parameters": {"top_k": 5}, "sampling": {"top_k": -1}}, QWEN3 | {"top_k": 0}),
        ({"parameters": {"top_k": 5}, "sampling_source": "file"}, {}),
        ({"stored": {"top_k": 7}, "sampling_source": "file"}, {"top_k": 7}),
        ({"stored": {"top_k": 7}, "sampling_source": "none", "sampling": {"min_p": 0.1}}, {"min_p": 0.1}),
    ],
)
def test_precedence(tmp_path, given, expected):
    assert TextCodec(served_files(model_in(tmp_path, **given))).sampling == expected


@pytest.mark.parametrize(
    "parameters", [b"{", b"[]", {"top_p": 7}, {"top_k": "a"}, {"stop": [1]}, {"stop": ["a"] * 99}, {"mirostat": 2}]
)
def test_an_unusable_ollama_parameter_is_a_warning(tmp_path, parameters):
    warnings = []
    assert TextCodec(served_files(model_in(tmp_path, parameters=parameters), warnings.append)).sampling == QWEN3
    assert len(warnings) == 1


async def test_requests_get_the_stop_strings_and_penalties(tmp_path):
    parameters = {"stop": ["<|im_end|>", "<think>", "User:"], "presence_penalty": 1.5}
    files = served_files(model_in(tmp_path, parameters=parameters, sampling={"top_k": 3}))
    script = Script(THOUGHT + "Noon.User: Thanks.")

    async def sampling(served):
        used = (await served.http.post("/v1/chat/completions", json={"messages": ASK})).json()["paceline"]["sampling"]
        return used["top_k"], used["top_p"], used["presence_penalty"]

    async with scripted_cluster(script, files) as served:
        assert (await chat(served))["content"] == "Noon."
        assert (await chat(served, stop=["Thanks"]))["content"] == "Noon.User: "
        assert await sampling(served) == (3, 0.95, 1.5)
    async with scripted_cluster(script, files, generation_config=False) as served:
        assert (await chat(served))["content"] == "Noon.User: Thanks."
        assert await sampling(served) == (3, 1, 0)


@pytest.mark.parametrize(
    ("model_type", "name", "family"),
    [
        ("qwen3_5", "Qwen/Qwen3.5-4B", "Qwen3.5"),
        ("qwen3_5_text", "Qwen3.5-4B-Base", None),
        ("qwen3", "Qwen3 8B Instruct", "Qwen3"),
        ("qwen3_moe", "qwen3:30b-a3b-instruct-2507-q4_K_M", "Qwen3 Instruct"),
        ("qwen3_next", "Qwen3-Next-80B-A3B-Instruct", "Qwen3 Instruct"),
        ("qwen3", "deepseek-r1:8b", "DeepSeek-R1"),
        ("llama", "llama3.2:3b", "Llama 3"),
        ("llama", "open_llama_3b", None),
        ("llama", "CodeLlama-34b", None),
        ("gemma4_unified_text", "model", "Gemma 4"),
    ],
)
def test_families(model_type, name, family):
    assert getattr(family_of(model_type, [name]), "name", None) == family


def test_every_recommendation_is_valid():
    for family in FAMILIES:
        SamplingParams(**family.sampling)


@pytest.mark.parametrize("listed", [5, "5", [1.5], [[1]], [True]])
def test_malformed_suppressed_tokens_are_refused(tmp_path, listed):
    with pytest.raises(InvalidRequest, match="suppress_tokens"):
        suppressed_tokens(model_in(tmp_path, stored={"suppress_tokens": listed}))


def test_the_users_template_replaces_all_others_and_adds_its_end_of_turn(tmp_path):
    files = {
        "tokenizer.json": fake_tokenizer_files()["tokenizer.json"],
        "additional_chat_templates/tool_use.jinja": b"T",
    }
    assert end_token_ids(model_in(tmp_path, files=files)) == []
    model = model_in(tmp_path, files=files, chat_template=TEMPLATE)
    assert end_token_ids(model) == [IM_END]
    assert [text for name, text in served_files(model).items() if name.endswith(".jinja")] == [TEMPLATE.encode()]


@pytest.mark.parametrize("start", ["", "{{ bos_token }}", BOS])
def test_a_chat_with_a_gguf_model_has_one_bos(tmp_path, start):
    files = with_bos() | {"tokenizer_config.json": json.dumps({FROM_GGUF: True, "bos_token": BOS}).encode()}
    codec = TextCodec(served_files(model_in(tmp_path, files=files, chat_template=start + TEMPLATE)))
    assert codec.render_chat(ASK).startswith(f"{BOS}é")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("t.jinja", TEMPLATE.replace("\n", "\r\n").encode("utf-8-sig")),
        ("t.txt", TEMPLATE.encode("utf-16")),
        ("tokenizer_config.json", json.dumps({"chat_template": TEMPLATE}).encode()),
    ],
)
def test_a_template_file_as_people_save_it(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    assert load_template(str(tmp_path / name), "--chat-template") == TEMPLATE


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("t", b"", "never reads"),
        ("t", b"\n{{ range .Messages }}{{ .Content }}{{ end }}", "line 2.*Go templates"),
        ("t", TEMPLATE.encode("latin-1"), "save it as UTF-8"),
        ("t.json", b"{}", "with a `chat_template`"),
    ],
)
def test_an_unusable_template_is_explained(tmp_path, name, content, message):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(InvalidRequest, match=message):
        load_template(str(tmp_path / name), "--chat-template")

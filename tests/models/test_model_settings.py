"""Tiny models in each format, served with their suppressed tokens, sampling defaults and the user's template."""

import json

import pytest
import torch
import transformers
from paceline.common.config.verifier import VerifierConfig
from paceline.engine import numerics
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader import resolver
from paceline.verifier.assembly import load

from bench.lib.small_cluster import small_cluster
from tests.models.engine_tiny import COMMON, tiny_model
from tests.models.gguf_kit import write_gguf
from tests.support.ollama_store import add_model

ALLOWED = {ord(letter) for letter in "abcd"}
SUPPRESSED = [token for token in range(COMMON["vocab_size"] + 5) if token not in ALLOWED]
TEMPLATE = "{% for message in messages %}[{{ message.content }}]{% endfor %}"
FIXED = {"mode": "fixed", "max_draft_tokens": 3}


@pytest.fixture(scope="module")
def llama():
    return tiny_model(transformers.LlamaConfig(**COMMON | {"hidden_size": 64, "intermediate_size": 64}), torch.float32)


def save(model, folder, **generation):
    model.save_pretrained(folder)
    for name, content in (fake_tokenizer_files() | {"generation_config.json": json.dumps(generation).encode()}).items():
        (folder / name).write_bytes(content)
    return str(folder)


async def complete(http, **fields):
    body = {"prompt": [5, 6, 7], "max_tokens": 12, "seed": 1, "return_token_ids": True} | fields
    response = await http.post("/v1/completions", json=body)
    assert response.status_code == 200, response.text
    return response.json()["choices"][0]


async def test_suppressed_tokens_are_never_generated(llama, tmp_path):
    target = save(llama, tmp_path / "target", suppress_tokens=SUPPRESSED, begin_suppress_tokens=list(b"abc"))
    draft = save(llama, tmp_path / "draft")  # it drafts the suppressed tokens
    async with small_cluster(target, draft) as (http, _):
        for fields in ({"temperature": 0}, {}, {"top_k": 2}, {"top_p": 0.9}, {"logit_bias": {"9": 100}}):
            plain = (await complete(http, speculation={"mode": "off"}, **fields))["token_ids"]
            assert set(plain) <= ALLOWED
            assert plain[0] == ord("d")
            assert (await complete(http, speculation=FIXED, **fields))["token_ids"] == plain
        for fields in ({"verification_mode": "rejection"}, {"relaxed_acceptance": 1e-6}):
            assert set((await complete(http, speculation=FIXED, **fields))["token_ids"]) <= ALLOWED
        assert (await complete(http, guided_regex="[d-z][ax-z]{20}", speculation=FIXED))["text"] == "d" + "a" * 11
        scores = (await complete(http, logprobs=8, return_tokens_as_token_ids=True))["logprobs"]
        assert all(logprob > -100 for top in scores["top_logprobs"] for logprob in top.values())
    masked, unmasked = (load_engine(EngineSpec(name)).engine.info for name in (target, draft))
    assert masked.numerics_class != unmasked.numerics_class  # stored answers are keyed by it
    assert numerics.prefix_class(masked) == unmasked.numerics_class


async def test_an_ollama_model_with_a_template_from_the_operator(llama, tmp_path, monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    write_gguf(tmp_path / "file", llama, "llama", settings={"tokenizer.ggml.suppress_tokens": SUPPRESSED})
    add_model(tmp_path, "tide:a", {"temperature": 2}, (tmp_path / "file").read_bytes())
    add_model(tmp_path, "tide:b", {"temperature": 0.5}, (tmp_path / "file").read_bytes())
    (resolver.resolve("tide:b").folder / "generation_config.json").write_text("{}")  # 0.4.0 dropped the tokens
    config = VerifierConfig(engine={"model": "tide:b"}, chat_template=TEMPLATE, sampling={"top_k": 3})
    async with small_cluster(config, "tide:b") as (http, _):
        body = {"messages": [{"role": "user", "content": "x"}], "max_tokens": 9, "return_token_ids": True}
        answer = (await http.post("/v1/chat/completions", json=body)).json()
    assert len(answer["prompt_token_ids"]) == len("[x]")
    assert set(answer["choices"][0]["token_ids"]) <= ALLOWED
    assert answer["paceline"]["sampling"].items() >= {"temperature": 0.5, "top_k": 3, "top_p": 0.9}.items()


def test_a_sharded_file_gets_its_familys_sampling_and_the_template_beside_it(llama, tmp_path):
    settings = {"general.name": "Llama 3.2 1B Instruct", "tokenizer.ggml.add_bos_token": True}
    write_gguf(tmp_path / "tide.gguf", llama, "llama", settings=settings, split=8)
    shard = str(max(tmp_path.glob("*.gguf")))
    resolver.resolve(shard)  # the template comes after the first load
    (tmp_path / "chat_template.jinja").write_text(TEMPLATE)
    lines = []
    files = load(VerifierConfig(engine={"model": shard}), lines.append).tokenizer_files
    assert files.get("chat_template.jinja") == TEMPLATE.encode()
    assert f"chat template: {tmp_path}" in "".join(lines)
    assert "sampling defaults: temperature 0.6, top_p 0.9 from the recommendation for Llama 3" in "".join(lines)

"""What a GGUF file keeps through its conversion, and what is refused before it is served."""

import hashlib
import json
import random
import subprocess
import sys

import gguf
import pytest
import torch
import transformers
from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import InvalidRequest
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.convert import convert_gguf
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.gguf.checks import check_header
from paceline.engine.loader.gguf.header import TENSOR_TYPES, read_header
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.codec import TextCodec
from paceline.text.readiness import check_prompts
from paceline.verifier.assembly import load

from tests.models.engine_tiny import COMMON, tiny_model
from tests.models.gguf_kit import write_gguf
from tests.models.test_engine_formats import compute_logits
from tests.models.test_engine_gguf_blocks import relative_error
from tests.support.waiting import PATIENCE_S

_SIZES = {**COMMON, "hidden_size": 64, "intermediate_size": 64}
_YARN = {
    "rope_type": "yarn", "rope_theta": 1e4, "factor": 32.0, "original_max_position_embeddings": 32, "beta_fast": 4.0,
    "beta_slow": 2.0, "mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.3,
}  # fmt: skip
_GRANITE = transformers.GraniteConfig(
    **_SIZES, attention_multiplier=0.1, embedding_multiplier=3.0, residual_multiplier=0.4, logits_scaling=2.0
)
_GRANITE_4 = {
    "attention.head_count_kv": [2, 2], "expert_count": 0, "expert_shared_feed_forward_length": 64,
    "rope.scaling.finetuned": True, "ssm.conv_kernel": 4,
}  # fmt: skip
MODELS = {
    "smollm3": ("smollm3", transformers.SmolLM3Config(**_SIZES, no_rope_layers=[0, 1]), {}),
    "smollm3, older file": (
        "smollm3",
        transformers.SmolLM3Config(**_SIZES | {"num_hidden_layers": 4}),
        {"attention.rope_pattern": None},
    ),
    "ministral 3": ("mistral3", transformers.Ministral3Config(**_SIZES, head_dim=32, rope_parameters=_YARN), {}),
    "mistral small 3": ("mistral3", transformers.MistralConfig(**_SIZES, head_dim=32, sliding_window=None), {}),
    "granite 3": ("granite", _GRANITE, {}),
    "granite 4": ("granite", _GRANITE, _GRANITE_4),
    "phi-4": ("phi3", transformers.Phi3Config(**_SIZES, sliding_window=None), {}),
}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "model.gguf"


@pytest.fixture(scope="module")
def llama():
    return tiny_model(transformers.LlamaConfig(**_SIZES), torch.float32)


def quantise(tensors):
    kind = gguf.GGMLQuantizationType.Q8_0
    tensors |= {name: (gguf.quantize(data, kind), kind) for name, data in tensors.items() if data.ndim == 2}


def convert(path, *, expand=False):
    check_header([path])
    folder = path.with_name("expanded" if expand else "converted")
    convert_gguf(path, folder, expand=expand)
    return folder


@pytest.mark.parametrize("name", MODELS)
def test_a_file_gives_the_logits_of_its_original(name, path):
    architecture, config, changes = MODELS[name]
    model = tiny_model(config, torch.float32)
    write_gguf(path, model, architecture, settings={f"{architecture}.{key}": value for key, value in changes.items()})
    loaded = load_model(convert(path), dtype=torch.float32)
    assert getattr(loaded.config, "sliding_window", None) is None
    torch.testing.assert_close(compute_logits(loaded), compute_logits(model), atol=1e-4, rtol=0)


@pytest.mark.parametrize("name", ["smollm3", "ministral 3", "granite 3"])
def test_a_quantised_file_is_served_and_can_be_expanded(name, path):
    architecture, config, _ = MODELS[name]
    model = tiny_model(config, torch.float32)
    write_gguf(path, model, architecture, change=quantise)
    folders = convert(path), convert(path, expand=True)
    assert [resolver.LocalModel(folder, "").is_block_quantised for folder in folders] == [True, False]
    torch.testing.assert_close(*(load_model(folder, dtype=torch.bfloat16).state_dict() for folder in folders))
    assert relative_error(load_engine(EngineSpec(str(folders[0]), dtype="float32", kv_tokens=256)).engine, model) < 0.1


@pytest.mark.parametrize("expand", [False, True])
@pytest.mark.parametrize("change", [quantise, lambda tensors: None], ids=["Q8_0", "F32"])
def test_sampling_defaults_and_named_templates_are_kept(change, expand, llama, path):
    stored = {"temp": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 0.05, "penalty_repeat": 1.1}
    settings = {f"general.sampling.{key}": value for key, value in stored.items()}
    write_gguf(path, llama, "llama", settings=settings | {"tokenizer.chat_template.tool_use": "T"}, change=change)
    codec = TextCodec(tokenizer_files(convert(path, expand=expand)))
    assert codec.sampling == {"temperature": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 0.05, "repetition_penalty": 1.1}
    assert codec.files["additional_chat_templates/tool_use.jinja"] == b"T"


def test_the_header_agrees_with_the_gguf_package(llama, path):
    for type_id, (name, *sizes) in TENSOR_TYPES.items():
        assert (gguf.GGMLQuantizationType(type_id).name, list(gguf.GGML_QUANT_SIZES[type_id])) == (name, sizes)
    write_gguf(path, llama, "llama", change=quantise)
    header, reader = read_header([path]), gguf.GGUFReader(path)
    assert header.metadata == {key: field.contents() for key, field in reader.fields.items() if "GGUF" not in key}
    found = [(tensor.name, tensor.start, tensor.num_bytes) for tensor in header.tensors.values()]
    assert found == [(tensor.name, tensor.data_offset, tensor.n_bytes) for tensor in reader.tensors]


def test_a_damaged_header_raises_only_invalid_request(llama, path):
    write_gguf(path, llama, "llama", change=quantise)
    content, rng, num_refused = path.read_bytes(), random.Random(0), 0
    header_bytes = min(tensor.start for tensor in read_header([path]).tensors.values())
    for length in (0, 3, 30, header_bytes // 2, header_bytes, len(content) - 100):
        path.write_bytes(content[:length])
        with pytest.raises(InvalidRequest, match="an intact GGUF file"):
            check_header([path])
    for _ in range(300):
        at = rng.randrange(header_bytes)
        path.write_bytes(content[:at] + bytes([rng.choice((0, 1, 6, 8, 9, 255))]) + content[at + 1 :])
        try:
            check_header([path])
        except InvalidRequest:
            num_refused += 1
    assert num_refused > 150


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda tensors: tensors.clear(), "token_embd.weight"),
        (lambda tensors: tensors.update({"token_embd.weight": tensors["output.weight"][:9]}), "each of 301 tokens"),
        (lambda tensors: tensors.pop("blk.1.ffn_up.weight"), "no blk.1.ffn_up.weight"),
        (lambda tensors: tensors.update({"cls.output.weight": tensors["output.weight"]}), "cls.output.weight"),
        (lambda tensors: tensors.update({"output.weight": tensors["output.weight"].astype("int8")}), "tensor type 24"),
    ],
)
def test_wrong_tensors_are_refused_before_indexing(change, message, llama, path):
    write_gguf(path, llama, "llama", change=change)
    with pytest.raises(InvalidRequest, match=message):
        resolver.resolve(str(path), pytest.fail)


def test_up_refuses_an_unsupported_file_without_slow_imports(llama, path):
    write_gguf(path, llama, "internlm2")
    command = [sys.executable, "-X", "importtime", "-m", "paceline.cli.main", "up", "--model", str(path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=PATIENCE_S)
    assert done.returncode
    assert "general.architecture" in done.stderr
    assert "indexing model.gguf" not in done.stderr
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert imported & {"click", "torch", "transformers", "ray", "gguf"} == {"click"}


def test_the_cached_conversion_of_an_earlier_release_is_not_reused(llama, path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(path.parent))
    write_gguf(path, llama, "llama")
    digest = hashlib.sha256(f"3model.gguf {hashlib.sha256(path.read_bytes()).hexdigest()}".encode()).hexdigest()
    (path.parent / "models" / f"gguf-blocks-{digest[:32]}").mkdir(parents=True)

    def stop_at_conversion(line):
        if line.startswith("indexing"):
            raise LookupError(line)

    with pytest.raises(LookupError, match="indexing"):
        resolver.resolve(str(path), stop_at_conversion)


def test_an_earlier_conversion_given_by_its_path_is_reported(llama, path):
    write_gguf(path, llama, "llama", change=quantise)
    folder, lines = convert(path), []
    resolver.resolve(str(folder), pytest.fail)
    (folder / "tokenizer_config.json").write_text("{}")
    resolver.resolve(str(folder), lines.append)
    assert "may lack stop tokens" in lines[0]
    for tokenizer in ({"pre_tokenizer": {"type": "Metaspace"}}, {"model": {"vocab": {"<ï½ľUserï½ľ>": 0}}}):
        (folder / "tokenizer.json").write_bytes(json.dumps(tokenizer, ensure_ascii=False).encode())
        with pytest.raises(InvalidRequest, match="pass that file instead"):
            resolver.resolve(str(folder))


def test_a_verifier_refuses_weights_that_lack_its_tokenizers_ids(tmp_path):
    tiny_model(transformers.LlamaConfig(**_SIZES | {"vocab_size": 40}), torch.float32).save_pretrained(tmp_path)
    for name, content in fake_tokenizer_files().items():
        (tmp_path / name).write_bytes(content)
    config = VerifierConfig.model_validate({"engine": {"model": str(tmp_path), "kv_tokens": 256}})
    with pytest.raises(InvalidRequest, match="the weights have only 40 tokens"):
        load(config, lambda line: None)


def test_a_model_that_can_answer_only_completions_starts_with_a_warning():
    codec = TextCodec(fake_tokenizer_files())
    assert check_prompts(codec, codec.vocab_size, 100) == []
    for vocab_size, context_length in ((256, 100), (codec.vocab_size, 4)):
        (warning,) = check_prompts(codec, vocab_size, context_length)
        assert warning.startswith("chats will be refused")
    with pytest.raises(InvalidRequest, match="fills the context of 1"):
        check_prompts(codec, codec.vocab_size, 1)

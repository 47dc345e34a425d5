"""Runs Ollama's real converter on tiny checkpoints, through a server of its own on loopback."""

import json
import os
import shutil
import subprocess
from contextlib import contextmanager

import torch
from safetensors.torch import load_file, save_file
from tokenizers import Regex, Tokenizer, models, pre_tokenizers

from bench.lib.machine import ROOT
from bench.lib.ports import LOOPBACK, free_port
from bench.lib.tether import tethered
from tests.support.waiting import PATIENCE_S, until_blocking

PROGRAM = shutil.which("ollama", path=f"{ROOT / '.tools/ollama/bin'}{os.pathsep}{os.environ['PATH']}")
# The converter recognises a pre-tokenizer by a hash of its pattern.
LLAMA3_PATTERN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)


@contextmanager
def converter(home):
    """Yield a function that converts a checkpoint, and returns the blob."""
    address = f"{LOOPBACK}:{free_port()}"
    environment = {"HOME": str(home), "OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1"}
    environment["HTTPS_PROXY"] = f"http://{address}"  # so that no request can leave the machine
    store = home / ".ollama" / "models"

    def run(*arguments):
        options = {"env": environment, "capture_output": True, "text": True, "timeout": PATIENCE_S}
        return subprocess.run([PROGRAM, *arguments], check=False, **options)

    def convert(folder):
        (folder / "Modelfile").write_text(f"FROM {folder}")
        done = run("create", "tiny", "--file", folder / "Modelfile")
        assert done.returncode == 0, done.stderr[-500:]
        manifest = json.loads((store / "manifests/registry.ollama.ai/library/tiny/latest").read_text())
        (digest,) = (layer["digest"] for layer in manifest["layers"] if layer["mediaType"].endswith(".model"))
        return shutil.copy(store / "blobs" / digest.replace(":", "-"), folder.with_name("model.gguf"))

    with subprocess.Popen(tethered([PROGRAM, "serve"]), env=environment) as server:
        try:
            until_blocking(lambda: run("list").returncode == 0, "Ollama to start")
            yield convert
        finally:
            server.terminate()


def round_weights(folder, *modules):
    """Give a checkpoint and its modules values that the converter's 16-bit types hold exactly."""

    def rounded(tensor):
        return tensor.half().bfloat16() if tensor.is_floating_point() else tensor

    file = folder / "model.safetensors"
    save_file({name: rounded(tensor) for name, tensor in load_file(file).items()}, file, {"format": "pt"})
    with torch.no_grad():
        for module in filter(None, modules):
            for tensor in module.state_dict().values():
                tensor.copy_(rounded(tensor))


def add_settings(folder, text=None, **settings):
    """The converter reads the keys of the published config.json, some of which transformers no longer writes."""
    config = json.loads((folder / "config.json").read_text()) | settings
    config.get("text_config", config).update(text or {})
    (folder / "config.json").write_text(json.dumps(config))


def save_bpe(folder, vocab_size, pattern=r"\s+"):
    special = {"pad_token": "<pad>", "bos_token": "<bos>", "eos_token": "<eos>"}
    tokens = [*special.values(), *sorted(pre_tokenizers.ByteLevel.alphabet()), "ab"]
    tokens += [f"word{index}" for index in range(len(tokens), vocab_size)]
    tokenizer = Tokenizer(models.BPE({text: index for index, text in enumerate(tokens)}, [("a", "b")]))
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(pattern), "isolated")])
    tokenizer.add_special_tokens(list(special.values()))
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps(special))
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": [2, 0]}))


def save_sentencepiece(folder, metadata):
    """Rebuild Gemma 3's tokenizer.model from llama.cpp's file, and add the image token, which has no embedding."""
    # Only `make real-models` installs it, but every test run imports this module.
    from sentencepiece import sentencepiece_model_pb2

    model = sentencepiece_model_pb2.ModelProto()
    columns = (metadata[f"tokenizer.ggml.{name}"] for name in ("tokens", "token_type", "scores"))
    for text, kind, score in zip(*columns, strict=True):
        model.pieces.add(piece=text.replace(" ", "▁"), type=kind, score=score if kind == 1 else 0)
    (folder / "tokenizer.model").write_bytes(model.SerializeToString())
    (folder / "added_tokens.json").write_text(json.dumps({"<image_soft_token>": len(model.pieces)}))
    special = {"pad_token": "<pad>", "eos_token": "<eos>", "bos_token": "<bos>", "unk_token": "<unk>"}
    added = [{"id": index, "content": text} for index, text in enumerate(special.values())]
    (folder / "tokenizer.json").write_text(json.dumps({"added_tokens": added}))
    (folder / "tokenizer_config.json").write_text(json.dumps(special | {"add_bos_token": True}))

"""Draft models with another tokenizer. The draft is the target with its ids permuted, so it predicts every token."""

import json

import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.drafters.translation.translator import Translator
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.evaluation.advisor.__main__ import main
from paceline.evaluation.advisor.advice import Target
from paceline.evaluation.advisor.candidates import ModelFiles, suggested_candidates
from paceline.evaluation.advisor.gpu_costs import GpuReport
from paceline.evaluation.advisor.measurement.scoring import steps_per_target_token
from paceline.evaluation.advisor.recording import Exchange
from transformers import LlamaConfig

from tests.models.engine_tiny import tiny_model

LETTERS = list(range(ord("a"), ord("z") + 1))


def write_model(folder, letter_ids):
    """A model in which each letter is followed by the next of the alphabet."""
    sizes = {"vocab_size": 320, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1}
    model = tiny_model(LlamaConfig.from_dict(sizes | {"num_attention_heads": 2}), torch.bfloat16)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(parameter.dim() == 1)
        model.model.embed_tokens.weight[:, 0] = 1
        model.model.embed_tokens.weight[letter_ids] = torch.eye(26, 64).bfloat16()
        model.lm_head.weight[letter_ids] = torch.eye(26, 64).roll(1, 0).bfloat16()
    model.save_pretrained(folder)
    tokenizer = json.loads(fake_tokenizer_files()["tokenizer.json"])
    tokenizer["model"]["vocab"] |= dict(zip(map(chr, LETTERS), letter_ids, strict=True))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))


def test_a_draft_with_other_ids_is_scored_by_its_text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path / "large", LETTERS)
    write_model(tmp_path / "small", LETTERS[::-1])
    steps = {"target_steps": ((1, 0.03), (256, 0.04)), "draft_steps": ((1, 0.002),)}
    (tmp_path / "large" / "generation_config.json").write_text('{"temperature": 0.05}')  # the default of `advise`
    (tmp_path / "gpu.txt").write_text(GpuReport(device="X", model="large", draft_model="small", **steps).line)
    (tmp_path / "prompts.jsonl").write_text(json.dumps({"prompt": "0123456789" * 30 + "a"}))
    options = "--model large --gpu-report gpu.txt --max-tokens 21 --streams 1 --no-resume --json advice.json"
    assert main(["prompts.jsonl", *options.split()]) == 0
    advice = json.loads((tmp_path / "advice.json").read_text())
    assert advice["candidates"][1]["accepted_length_by_k"]["3"] == 4
    assert "generated at temperature 0.05" in json.dumps(advice)
    assert advice["recommendation"]["candidate"]["is_translated"]
    assert [name for name, emitted in advice["settings"].items() if emitted["supported"]] == ["paceline", "helm"]


def test_a_draft_with_shorter_tokens_takes_more_steps():
    files = fake_tokenizer_files()
    merged = json.loads(files["tokenizer.json"])
    vocabulary = merged["model"]["vocab"]
    vocabulary["ab"] = vocabulary.pop("z")
    translator = Translator(files, files | {"tokenizer.json": json.dumps(merged).encode()})
    answer = Exchange("all", (1,), SamplingParams(), (vocabulary["ab"], vocabulary["c"]))
    assert steps_per_target_token(translator, [answer]) == 1.5


@pytest.mark.parametrize(("engine", "models"), [("native", ["demo"]), ("vllm", [])])
def test_the_general_draft_is_suggested_for_a_cpu(tmp_path, monkeypatch, engine, models):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    target = Target(str(tmp_path), "unknown", engine=engine)
    suggested = suggested_candidates(target, ModelFiles(target.model, print), shipped=True)
    assert [item.model for item in suggested if item.method == "model"] == models

"""Generation ends with the turn, also if only the tokenizer or the chat template names its last token."""

import json
from itertools import pairwise
from pathlib import Path

import pytest
import torch
import transformers
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig
from paceline.engine.loader.checkpoint.model_files import GENERATION
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.loader.tokenizer import end_token_ids, tokenizer_files
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from bench.lib.small_cluster import small_cluster

TEMPLATES = Path(__file__).parents[2] / "models/chat_templates"
END_OF_TEXT, IM_END = "<|endoftext|>", "<|im_end|>"
SPECIAL = [END_OF_TEXT, IM_END, "<|im_start|>", "<end_of_turn>", "<|end|>"]
HARMONY = ["<|start|>", "<|channel|>", "<|message|>"]
TOKENS = [*SPECIAL, "?", "assistant", "High tide.", "Unrelated text.", "<br>"]


def template(end):
    return "{% for m in messages %}<|im_start|>{{ m.role }} {{ m.content }}" + end + "{% endfor %}<|im_start|>assistant"


def write_folder(folder, eos_token, chat_template):
    tokenizer = Tokenizer(models.WordLevel({text: index for index, text in enumerate(TOKENS)}, "?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.decoder = decoders.Fuse()
    tokenizer.add_special_tokens(SPECIAL)
    tokenizer.add_special_tokens([text for text in HARMONY if text in (chat_template or "")])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": eos_token, "chat_template": chat_template}))
    (folder / GENERATION).write_text('{"eos_token_id": 0}')


CASES = {
    "the tokenizer's": (IM_END, None, [IM_END]),
    "the tokenizer's, as an object": ({"content": IM_END}, None, [IM_END]),
    "the template's": (END_OF_TEXT, template(IM_END), [IM_END]),
    "the template's, after a space": (None, template(" <end_of_turn>\n"), ["<end_of_turn>"]),
    "Phi": (END_OF_TEXT, (TEMPLATES / "phi.jinja").read_text(), ["<|end|>"]),
    "gpt-oss goes on after its marker": (END_OF_TEXT, (TEMPLATES / "gpt-oss.jinja").read_text(), []),
    "a declared end follows": (END_OF_TEXT, template("<|end|>{{ eos_token }}"), []),
    "ordinary text": (END_OF_TEXT, template(" <br> "), []),
    "a broken template": (END_OF_TEXT, "{% if", []),
    "a base model": (None, None, []),
}


@pytest.mark.parametrize(("eos_token", "chat_template", "more"), CASES.values(), ids=CASES)
def test_engines_and_codecs_get_the_same_ends(eos_token, chat_template, more, tmp_path):
    write_folder(tmp_path, eos_token, chat_template)
    ends = [0, *map(TOKENS.index, more)]
    assert end_token_ids(LocalModel(tmp_path, "m")) == ends
    # Codec fingerprints cover these bytes, so they must stay those of the releases where no token is added.
    assert tokenizer_files(tmp_path)[GENERATION] == f'{{"eos_token_id": {ends}}}'.encode()


def test_a_changed_folder_is_read_again(tmp_path):
    for eos_token, ends in ((IM_END, [0, 1]), (END_OF_TEXT, [0])):
        write_folder(tmp_path, eos_token, None)
        assert end_token_ids(LocalModel(tmp_path, "m")) == ends


@torch.no_grad()
def write_model(folder, script):
    """Each token of the script predicts the next."""
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.Qwen2Config(vocab_size=32, num_hidden_layers=1, eos_token_id=0, **sizes)
    model = transformers.Qwen2ForCausalLM(config)
    model.model.embed_tokens.weight.copy_(torch.eye(32))
    for token, following in pairwise(map(TOKENS.index, script)):
        model.lm_head.weight[following, token] = 5
    model.save_pretrained(folder)


@pytest.mark.parametrize("eos_token", [IM_END, END_OF_TEXT])
async def test_a_fine_tuned_model_stops_at_the_end_of_its_turn(eos_token, tmp_path):
    write_model(tmp_path, ["assistant", "High tide.", IM_END, "Unrelated text.", END_OF_TEXT])
    write_folder(tmp_path, eos_token, template(IM_END))
    target = EngineConfig(model=str(tmp_path), dtype="float32", kv_tokens=1024, weight_cache_bytes=0)
    async with small_cluster(target, DraftConfig(engine=None)) as (_, client):
        response = await client.generate(messages=[{"role": "user", "content": "?"}], temperature=0, max_tokens=8)
    assert response.text == "High tide."

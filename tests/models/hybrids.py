"""Tiny models with recurrent layers, saved as their publishers save them, and Qwen's MTP head in plain torch."""

import copy

import torch
import transformers
from paceline.engine.fake.engine import fake_tokenizer_files
from safetensors.torch import load_file, save_file
from torch import nn

from tests.models.engine_tiny import COMMON

LAYER_TYPES = ["linear_attention", "full_attention", "linear_attention"]
# No size is a multiple of a vector, and each key head has three value heads.
ODD = {
    **COMMON, "num_hidden_layers": 3, "layer_types": LAYER_TYPES, "head_dim": 16, "max_position_embeddings": 4096,
    "linear_num_key_heads": 2, "linear_num_value_heads": 6, "linear_key_head_dim": 12, "linear_value_head_dim": 40,
}  # fmt: skip
# Every row is whole blocks of 256 inputs, and a block spans several value heads.
ALIGNED = {
    **ODD, "hidden_size": 256, "intermediate_size": 256, "head_dim": 64, "initializer_range": 0.05,
    "linear_num_value_heads": 4, "linear_key_head_dim": 64, "linear_value_head_dim": 64,
}  # fmt: skip
_VISION = {"hidden_size": 16, "intermediate_size": 16, "depth": 1, "num_heads": 2, "num_position_embeddings": 4}


def config_of(family, sizes=ODD):
    width = sizes["hidden_size"]
    rope = {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.5}
    mixture = {"num_experts": 6, "num_experts_per_tok": 2, "moe_intermediate_size": width}
    mixture["shared_expert_intermediate_size"] = sizes["intermediate_size"]
    if family == "lfm2":
        shared = {key: value for key, value in sizes.items() if key in COMMON}
        kinds = [kind.replace("linear_attention", "conv") for kind in sizes["layer_types"]]
        return transformers.Lfm2Config(
            **shared, layer_types=kinds, block_multiple_of=16, block_auto_adjust_ff_dim=False
        )
    if family == "qwen3_next":
        return transformers.Qwen3NextConfig(**sizes, **mixture, rope_parameters=rope)
    sections = [sizes["head_dim"] // 8, sizes["head_dim"] // 16, sizes["head_dim"] // 16]
    text = {**sizes, "rope_parameters": rope | {"mrope_section": sections, "mrope_interleaved": True}}
    vision = _VISION | {"out_hidden_size": width}
    if family == "qwen3_5":
        return transformers.Qwen3_5Config(text_config=text, vision_config=vision, tie_word_embeddings=True)
    del text["intermediate_size"]
    return transformers.Qwen3_5MoeConfig(text_config=text | mixture, vision_config=vision)


FAMILIES = ("qwen3_5", "qwen3_5_moe", "qwen3_next", "lfm2")


def _randomise(model):
    """transformers starts every norm at the identity, and its decays forget almost at once."""
    with torch.no_grad():
        for name, weight in model.named_parameters():
            if "norm" in name:
                weight.add_(torch.randn_like(weight), alpha=0.2)
            elif name.endswith("A_log"):
                weight.uniform_(-5, 0)
            elif name.endswith("dt_bias") or (weight.dim() == 3 and weight.shape[1] == 1):
                weight.normal_(std=0.5)
    return model


def hybrid_model(family, sizes=ODD):
    config = config_of(family, sizes)
    multimodal = hasattr(config, "vision_config")
    auto = transformers.AutoModelForImageTextToText if multimodal else transformers.AutoModelForCausalLM
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return _randomise(auto.from_config(config)).eval()


class Head(nn.Module):
    """Qwen's MTP head for whole sequences. Its module names are those of the checkpoints."""

    def __init__(self, target):
        super().__init__()
        config = copy.deepcopy(target.config.get_text_config())
        config.num_hidden_layers, config.layer_types = 1, ["full_attention"]
        with torch.random.fork_rng():
            torch.manual_seed(1)
            decoder = transformers.AutoModelForCausalLM.from_config(config).model
            self.layers, self.norm = decoder.layers, decoder.norm
            self.fc = nn.Linear(2 * config.hidden_size, config.hidden_size, bias=False)
            self.pre_fc_norm_embedding, self.pre_fc_norm_hidden = (copy.deepcopy(decoder.norm) for _ in range(2))
            _randomise(self)
        self._unregistered = decoder, target.get_input_embeddings()

    def forward(self, next_tokens, hidden):
        decoder, embedding = self._unregistered
        both = torch.cat([self.pre_fc_norm_embedding(embedding(next_tokens)), self.pre_fc_norm_hidden(hidden)], -1)
        return decoder(inputs_embeds=self.fc(both), use_cache=False).last_hidden_state


def save(model, folder, head=None, tokenizer_files=None):
    model.save_pretrained(folder)
    if head is not None:
        tensors = {
            f"mtp.{name}": part for key, weight in head.state_dict().items() for name, part in _split(key, weight)
        }
        save_file(load_file(folder / "model.safetensors") | tensors, folder / "model.safetensors", {"format": "pt"})
    for name, content in (tokenizer_files or fake_tokenizer_files()).items():
        (folder / name).write_bytes(content)
    return folder


def _split(name, weight):
    """A head's experts are published one by one."""
    prefix, _, kind = name.rpartition(".")
    if not prefix.endswith("experts"):
        return [(name, weight)]
    kinds = ("gate_proj", "up_proj") if kind == "gate_up_proj" else (kind,)
    return [
        (f"{prefix}.{index}.{own_kind}.weight", part.clone())
        for index, expert in enumerate(weight)
        for own_kind, part in zip(kinds, expert.chunk(len(kinds)), strict=True)
    ]

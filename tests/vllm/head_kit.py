"""Tiny targets with MTP, EAGLE-3 and DSpark heads whose drafts are sometimes right, and can be computed exactly.

The target's layers are damped, so its last token usually decides the next. Every head is wired to compute

    state = norm(embedding of the last token) + mix * norm(previous state),    draft = argmax(lm_head(state))

starting from one of the target's hidden states.
"""

import copy
import json
from dataclasses import dataclass
from pathlib import Path

import torch
import transformers
from paceline.engine.fake.tokenizer import VOCAB_SIZE
from safetensors.torch import load_file, save_file

from tests.vllm.kit import TINY, save_tiny
from tests.vllm.test_models import DEEPSEEK, GATED_DELTA_NET

WIDTH = TINY["hidden_size"]
NUM_LAYERS = TINY["num_hidden_layers"]
ONE_HEAD = {**TINY, "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": WIDTH}
DAMPING = 0.004
MIX = 0.15
EYE, ZERO, ONES = torch.eye(WIDTH), torch.zeros(WIDTH, WIDTH), torch.ones(WIDTH)


@dataclass
class TinyHead:
    folder: Path  # the target's
    target: transformers.PreTrainedModel
    args: tuple[str, ...]  # vLLM's
    model_id: str
    layer: int  # index into transformers' hidden states
    mix: float = MIX

    @property
    def checkpoint(self):
        return self.folder.with_name(self.model_id.removesuffix("-mtp"))

    @torch.inference_mode()
    def drafts(self, text, count):
        state = self.target(torch.tensor([text[:-1]]), output_hidden_states=True).hidden_states[self.layer][0, -1]
        tokens = [text[-1]]
        for _ in range(count):
            state = _norm(self.target.model.embed_tokens.weight[tokens[-1]]) + self.mix * _norm(state)
            tokens.append(int(self.target.lm_head(state).argmax()))
        return tokens[1:]

    def num_accepted(self, text, continuation, count):
        pairs = enumerate(zip(self.drafts(text, count), continuation[:count], strict=True))
        return next((index for index, (draft, token) in pairs if draft != token), count)


def save_mtp(root):
    """DeepSeek-V3's layout: the head is one more layer of the target's checkpoint."""
    config, folder = copy.deepcopy(DEEPSEEK), root / "target"
    target = _save_target(folder, config)
    weights, last = load_file(folder / "model.safetensors"), f"model.layers.{NUM_LAYERS - 1}."
    head = {name.removeprefix(last): value * (not _is_output(name)) for name, value in weights.items() if last in name}
    head |= {f"{name}.weight": ONES for name in ("enorm", "hnorm", "shared_head.norm")}
    head |= {
        "eh_proj.weight": torch.cat([EYE, MIX * EYE], 1),
        "embed_tokens.weight": weights["model.embed_tokens.weight"],
        "shared_head.head.weight": weights["lm_head.weight"],
    }
    weights |= {f"model.layers.{NUM_LAYERS}.{name}": value for name, value in head.items()}
    _save(folder, json.loads((folder / "config.json").read_text()) | {"num_nextn_predict_layers": 1}, weights)
    return TinyHead(folder, target, ("--spec-method=mtp",), "target-mtp", -1)


def save_hybrid_mtp(root):
    """Qwen3-Next's layout, whose norms add 1 to their weights. Its head attends a little, so ``drafts`` is inexact."""
    folder = root / "target"
    target = _save_target(folder, copy.deepcopy(GATED_DELTA_NET))
    weights, last = load_file(folder / "model.safetensors"), f"model.layers.{GATED_DELTA_NET.num_hidden_layers - 1}."
    weights |= {name: torch.full_like(value, -3.0) for name, value in weights.items() if name.endswith("A_log")}
    weights |= {name.replace(last, "mtp.layers.0."): value for name, value in weights.items() if last in name}
    weights |= {f"mtp.{name}.weight": 0 * ONES for name in ("pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm")}
    weights["mtp.fc.weight"] = torch.cat([EYE, MIX * EYE], 1)
    _save(folder, json.loads((folder / "config.json").read_text()), weights)
    return TinyHead(folder, target, ("--spec-method=mtp",), "target-mtp", -1)


def save_eagle3(root):
    """The embedding enters only through attention, so each position attends to itself."""
    target = _save_target(root / "target", transformers.LlamaConfig(**ONE_HEAD))
    from_embedding = torch.cat([EYE, ZERO], 1)
    weights = _idle_network(target) | {
        "layers.0.self_attn.q_proj": 10 * from_embedding,
        "layers.0.self_attn.k_proj": from_embedding,
        "layers.0.self_attn.v_proj": from_embedding,
        "layers.0.self_attn.o_proj": EYE,
        "layers.0.hidden_norm": MIX * ONES,
    }
    config = {"model_type": "llama", "architectures": ["Eagle3LlamaForCausalLM"], "norm_before_residual": True}
    return TinyHead(root / "target", target, _save_head(root, "eagle3", config, weights), "eagle3-head", 2)


def save_dspark(root):
    """Its Markov head alone decides the drafts."""
    target = _save_target(root / "target", transformers.LlamaConfig(**ONE_HEAD))
    weights = _idle_network(target) | {
        "layers.0.self_attn.q_norm": ONES,
        "layers.0.self_attn.k_norm": ONES,
        "hidden_norm": ONES,
        "norm": 0 * ONES,
        "markov_head.markov_w1": target.model.embed_tokens.weight,
        "markov_head.markov_w2": target.lm_head.weight,
    }
    config = {"model_type": "qwen3", "architectures": ["Qwen3DSparkModel"], "markov_rank": WIDTH, "mask_token_id": 0}
    config |= {"target_layer_ids": [-1, 0, 1]}
    return TinyHead(root / "target", target, _save_head(root, "dspark", config, weights), "dspark-head", 2, mix=0.0)


def save_dflash(root):
    """Every draft is the token that the embedding of its mask token, 0, leads to."""
    target = _save_target(root / "target", transformers.LlamaConfig(**ONE_HEAD))
    norms = ("layers.0.self_attn.q_norm", "layers.0.self_attn.k_norm", "hidden_norm")
    config = {"model_type": "qwen3", "architectures": ["DFlashDraftModel"]}
    config |= {"dflash_config": {"mask_token_id": 0, "target_layer_ids": [-1, 0, 1]}}
    args = _save_head(root, "dflash", config, _idle_network(target) | dict.fromkeys(norms, ONES))
    return TinyHead(root / "target", target, args, "dflash-head", 2, mix=0.0)


def _norm(state):
    return torch.nn.functional.rms_norm(state, (WIDTH,), eps=1e-6)


def _is_output(name):
    return "o_proj" in name or "down_proj" in name


def _save_target(folder, config):
    target = save_tiny(folder, config)
    target.model.norm.weight.data.fill_(1.0)
    for name, weight in target.named_parameters():
        if _is_output(name):
            weight.data.mul_(DAMPING)
    target.save_pretrained(folder)
    return target


def _idle_network(target):
    """One layer that adds nothing to the last of three hidden states."""
    return {
        **{f"layers.0.self_attn.{name}_proj": ZERO for name in "qkvo"},
        **{f"layers.0.mlp.{name}_proj": ZERO for name in ("gate", "up", "down")},
        **dict.fromkeys(("layers.0.input_layernorm", "layers.0.post_attention_layernorm", "norm"), ONES),
        "fc": torch.cat([ZERO, ZERO, EYE], 1),
        "lm_head": target.lm_head.weight,
    }


def _save_head(root, method, config, weights):
    folder = root / f"{method}-head"
    shape = {"num_hidden_layers": 1, "draft_vocab_size": VOCAB_SIZE, "eagle_aux_hidden_state_layer_ids": [0, 1, 2]}
    _save(folder, ONE_HEAD | shape | config, {f"{name}.weight": value for name, value in weights.items()})
    return ("--speculative-config", json.dumps({"method": method, "model": str(folder)}))


def _save(folder, config, weights):
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    save_file({name: value.detach().clone() for name, value in weights.items()}, folder / "model.safetensors")

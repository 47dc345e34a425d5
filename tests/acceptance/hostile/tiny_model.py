"""A random model so small that a step takes almost no time, and a hidden-state drafter for it.

It has the demo model's tokenizer and chat template and runs on the real kernels, so it exercises the whole stack.
"""

import shutil
from pathlib import Path
from typing import Any

import torch
import transformers
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.shape import DrafterShape
from paceline.drafters.hidden.untrained import config_for
from paceline.drafters.hidden.vocabulary import DraftVocabulary
from paceline.engine.loader import names, resolver
from paceline.training.initialisation import init_drafter

_FEATURE_LAYERS = (-1, 0, 1)
_SHAPE = {
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "initializer_range": 0.3,  # wide enough that some tokens are much likelier than others
}


def create(folder: Path, **changes: Any) -> tuple[Path, Path]:
    """Write the untrained model and drafter, and return their folders."""
    model = folder / "tiny"
    drafter = folder / "tiny-dspark"
    demo = resolver.fetch(names.DEMO)
    config: Any = transformers.AutoConfig.from_pretrained(str(demo))
    config.update(_SHAPE | changes)
    torch.manual_seed(0)
    auto: Any = transformers.AutoModelForCausalLM
    auto.from_config(config, dtype=torch.bfloat16).save_pretrained(model)
    for path in demo.iterdir():
        if path.suffix != ".safetensors" and not (model / path.name).exists():
            shutil.copy(path, model)
    target = resolver.resolve(str(model))
    shape = DrafterShape(layers=1, draft_vocab=4096, markov_rank=16)
    drafter_config = config_for(target, shape, _FEATURE_LAYERS, mask_token_id=0)
    vocabulary = DraftVocabulary(torch.arange(drafter_config.draft_vocab_size), drafter_config.vocab_size)
    checkpoint.save(drafter, init_drafter(drafter_config, vocabulary, target, copied=None, seed=0))
    return model, drafter

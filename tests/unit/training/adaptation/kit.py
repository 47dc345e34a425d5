"""Tiny random models with real tokenizers, and answers with known text."""

import torch
from paceline.common.files.completions import CapturedCompletion
from paceline.drafters.translation.spelling import Spelling
from transformers import AutoConfig, AutoModelForCausalLM


def write_model(folder, files, *, family="llama", seed=0, change=None):
    spelling = Spelling(files)
    config = AutoConfig.for_model(
        family,
        vocab_size=len(spelling.pieces),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=2,
        head_dim=16,
        max_position_embeddings=96,
        initializer_range=0.2,
        eos_token_id=spelling.eos[0],
    )
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_config(config)
    if change:
        with torch.no_grad():
            change(model, spelling)
    model.save_pretrained(folder)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return str(folder)


def completion(prompt, tokens, *, temperature=0.0, seed=0, **fields):
    return CapturedCompletion("", 0, 0, True, seed, temperature, tuple(prompt), tuple(tokens), "length", **fields)

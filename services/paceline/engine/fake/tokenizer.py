"""A byte-level tokenizer for the fake engine: one token per byte, two special tokens, a ChatML template."""

import json

from tokenizers import AddedToken, Tokenizer, decoders, pre_tokenizers
from tokenizers.models import BPE

from paceline.text.output_processor import BYTE_SYMBOLS

IM_START = 256  # token id of <|im_start|>
IM_END = 257  # token id of <|im_end|>, the EOS token
VOCAB_SIZE = 258
TEXT_TOKENS = b" abcdefghijklmnopqrstuvwxyz"  # the fake model hardly ever writes others

_TEMPLATE = (
    "{% for message in messages %}{{ '<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>\n' }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def fake_tokenizer_files() -> dict[str, bytes]:
    """Return the tokenizer files by name. Token b < 256 is the byte b."""
    tokenizer = Tokenizer(BPE(vocab=dict(BYTE_SYMBOLS), merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(text, special=True) for text in ("<|im_start|>", "<|im_end|>")])
    config = {"bos_token": "<|im_start|>", "eos_token": "<|im_end|>", "tokenizer_class": "TokenizersBackend"}
    return {
        "tokenizer.json": tokenizer.to_str().encode(),
        "tokenizer_config.json": json.dumps(config).encode(),
        "chat_template.jinja": _TEMPLATE.encode(),
        "generation_config.json": json.dumps({"eos_token_id": [IM_END]}).encode(),
    }

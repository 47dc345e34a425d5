"""Random tokenizers of each common kind, and draft models that know a text."""

import json
import random
from itertools import pairwise

import torch
from paceline.drafters.interface import DraftRequest
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.text.output_processor import BYTE_SYMBOLS
from tokenizers import Regex, Tokenizer, decoders, normalizers, pre_tokenizers
from tokenizers.models import BPE

KINDS = ("gpt2", "llama3", "metaspace", "prepend")
FRAGMENTS = (
    *(" the", " there", " cat", " category", "ing", "Re", "turn", "_id", "(x", "):", ".", ",", "'s"),
    *(" ", "  ", "    ", "\n", "\n\n", "\t", "\r\n", "1", "23", "2026", " 7"),
    *("é", " naïve", "你好", "世界", "🙂", "\ufffd"),
)
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{{ '<|im_start|>assistant\n' }}"
)
_LLAMA3_WORDS = r"'s|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"


def random_text(rng, count):
    return "".join(rng.choices(FRAGMENTS, k=count))


def _untrained(kind):
    tokenizer = Tokenizer(BPE())
    if kind in ("gpt2", "llama3"):
        split = [pre_tokenizers.Split(Regex(_LLAMA3_WORDS), "isolated")] if kind == "llama3" else []
        to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=not split)
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence([*split, to_bytes])
        tokenizer.decoder = decoders.ByteLevel()
        return tokenizer, sorted(BYTE_SYMBOLS)
    if kind == "prepend":
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="never" if kind == "prepend" else "first")
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", left=1)]
    tokenizer.decoder = decoders.Sequence(steps)
    return tokenizer, [*(f"<0x{byte:02X}>" for byte in range(256)), *map(chr, range(33, 127)), "▁", "é", "你"]


def tokenizer_files(kind, seed=0, *, corpus=None, merges=120, special=("<|im_start|>", "<|im_end|>"), template=CHATML):
    """Merge random neighbours in a corpus. The last special token ends an answer."""
    rng = random.Random(seed)
    tokenizer, tokens = _untrained(kind)
    corpus = corpus or random_text(rng, 200)
    words = [list(word) for word, _ in tokenizer.pre_tokenizer.pre_tokenize_str(corpus)]
    learned = []
    for _ in range(merges):
        known = set(tokens)
        pairs = [pair for word in words for pair in pairwise(word) if known >= {*pair} and "".join(pair) not in known]
        if not pairs:
            break
        learned.append(rng.choice(pairs))
        tokens.append("".join(learned[-1]))
        for word in words:
            for index in range(len(word)):
                if tuple(word[index : index + 2]) == learned[-1]:
                    word[index : index + 2] = tokens[-1:]
    tokenizer.model = BPE({token: index for index, token in enumerate(tokens)}, learned, byte_fallback=True)
    tokenizer.add_special_tokens(list(special))
    return {
        "tokenizer.json": tokenizer.to_str().encode(),
        "generation_config.json": json.dumps({"eos_token_id": [tokenizer.token_to_id(special[-1])]}).encode(),
        **({"chat_template.jinja": template.encode()} if template else {}),
    }


class ScriptedEngine(FakeEngine):
    """A model whose ``script`` maps all tokens so far to the logits of some next tokens."""

    def __init__(self, spelling, script, **options):
        super().__init__(FakeOptions(vocab_size=len(spelling.pieces) + 3, order=10**6), sleep=None, **options)
        self.script = script
        self.rows = 0

    def forward(self, plan):
        self.rows += plan.rows
        return super().forward(plan)

    def next_logits(self, tokens):
        logits = torch.full((self.options.vocab_size,), -20.0)
        for token, logit in self.script(list(tokens)).items():
            logits[token] = logit
        return logits


def reciting(spelling, text, *, strict=False, **options):
    """A model that continues any part of a text. A ``strict`` one is lost unless it reads the usual tokens."""
    usual = spelling.encode(text)

    def script(tokens):
        if strict and tokens != usual[: len(tokens)]:
            return {spelling.ids[b"?"]: 0.0}
        rest = usual[len(tokens) :] if strict else spelling.encode(text.partition(spelling.spell(tokens[-24:]))[2])
        return {[*rest, *spelling.eos][0]: 0.0}

    return ScriptedEngine(spelling, script, **options)


def propose(drafter, session, count, **options):
    (proposal,) = drafter.propose([DraftRequest(session.session_id, len(session.tokens), count, **options)])
    return proposal

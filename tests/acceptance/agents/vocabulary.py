"""A tokenizer with which an agent's prompt fits the scripted model's context, unlike with one token per byte."""

import json
from functools import cache

from tokenizers import Tokenizer, pre_tokenizers, trainers
from tokenizers.models import BPE

from tests.acceptance.agents.guide import GUIDE
from tests.support.scripted_model import tokenizer_files

NUM_TOKENS = 8192


@cache
def subword_tokenizer_files() -> dict[str, bytes]:
    """Return the scripted model's tokenizer with merges that are learned from the guides. Its token ids are kept."""
    files = tokenizer_files()
    tokenizer = json.loads(files["tokenizer.json"])
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary |= {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    merges = _learn_merges()
    for left, right in merges:
        vocabulary.setdefault(left + right, len(vocabulary))
    tokenizer["model"]["merges"] = merges
    return files | {"tokenizer.json": json.dumps(tokenizer).encode()}


def _learn_merges() -> list[list[str]]:
    learner = Tokenizer(BPE())
    learner.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    texts = [page.read_text(encoding="utf-8") for page in sorted(GUIDE.parent.glob("*.md"))]
    learner.train_from_iterator(texts, trainers.BpeTrainer(vocab_size=NUM_TOKENS, show_progress=False))
    return json.loads(learner.to_str())["model"]["merges"]

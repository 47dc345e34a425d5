"""Small tokenizers of each common kind, with an independent reference for their tokens' bytes."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache

from paceline.text.codec import TextCodec
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

SPECIAL = ("<s>", "</s>")
_BYTES = [f"<0x{byte:02X}>" for byte in range(256)]


def byte_level() -> Tokenizer:
    """Every byte is a token, as in GPT-2 and its successors; a few words are whole."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    vocab = {symbol: number for number, symbol in enumerate([*alphabet, "he", "ll", "hell", "Ġhe", "Ġð", "ï¿½"])}
    merges = [("h", "e"), ("l", "l"), ("he", "ll"), ("Ġ", "he"), ("Ġ", "ð")]
    tokenizer = Tokenizer(models.BPE(vocab=vocab, merges=merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_tokens(["<think>"])
    return _with_special(tokenizer)


def byte_fallback() -> Tokenizer:
    """Words with ▁ for spaces and bytes for whatever has no word, as in Llama 2: the first space is stripped."""
    words = ["<unk>", *_BYTES, "▁", "h", "i", "▁h", "▁hi", "hi", "\ufffd"]
    merges = [("▁", "h"), ("▁h", "i"), ("h", "i")]
    vocab = {word: number for number, word in enumerate(words)}
    tokenizer = Tokenizer(models.BPE(vocab=vocab, merges=merges, unk_token="<unk>", byte_fallback=True))
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    tokenizer.decoder = decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    )
    tokenizer = _with_special(tokenizer)
    tokenizer.post_processor = processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", tokenizer.token_to_id("<s>"))]
    )
    return tokenizer


def unigram() -> Tokenizer:
    """As in Gemma's and T5's family: pieces with scores, and bytes."""
    words = ["<unk>", *_BYTES, "▁", "▁hi", "hi", "▁the"]
    vocab = [(word, -float(number)) for number, word in enumerate(words)]
    tokenizer = Tokenizer(models.Unigram(vocab, unk_id=0, byte_fallback=True))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.decoder = decoders.Sequence([decoders.ByteFallback(), decoders.Metaspace()])
    return _with_special(tokenizer)


def word_piece() -> Tokenizer:
    """As in BERT: words have spaces between them, and ## where they go on."""
    words = ["[UNK]", "he", "##llo", "wo", "##rld", "é", "##\ufffd"]
    tokenizer = Tokenizer(models.WordPiece({word: i for i, word in enumerate(words)}, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.decoder = decoders.WordPiece(cleanup=False)
    return _with_special(tokenizer)


def _with_special(tokenizer: Tokenizer) -> Tokenizer:
    tokenizer.add_special_tokens([AddedToken(text, special=True) for text in SPECIAL])
    return tokenizer


@cache
def _says_bytes(name: str) -> bytes:
    """A byte-level token: printable characters stand for themselves, the other bytes for U+0100 and on."""
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    others = [byte for byte in range(256) if byte not in printable]
    return bytes(ord(symbol) if ord(symbol) < 256 else others[ord(symbol) - 256] for symbol in name)


def _says_piece(name: str) -> bytes:
    return bytes([int(name[3:5], 16)]) if name in _BYTES else name.replace("▁", " ").encode()


def _says_word(name: str) -> bytes:
    return (name.removeprefix("##") if name.startswith("##") else f" {name}").encode()


@dataclass(frozen=True)
class Kind:
    """A tokenizer, and the bytes of each of its tokens."""

    tokenizer: Tokenizer
    says: Callable[[str], bytes]
    begins: Callable[[str], bytes]  # as a text's first token: many lose the space before them

    @property
    def codec(self) -> TextCodec:
        return TextCodec({"tokenizer.json": self.tokenizer.to_str().encode()})

    def bytes_of(self, tokens: Sequence[int]) -> bytes:
        names = [name for name in map(self.tokenizer.id_to_token, tokens) if name and name not in SPECIAL]
        return b"".join([*map(self.begins, names[:1]), *map(self.says, names[1:])])


KINDS = {
    "byte-level": Kind(byte_level(), _says_bytes, _says_bytes),
    "byte-fallback": Kind(byte_fallback(), _says_piece, lambda name: _says_piece(name).removeprefix(b" ")),
    "unigram": Kind(unigram(), _says_piece, lambda name: _says_piece(name.removeprefix("▁"))),
    "word-piece": Kind(word_piece(), _says_word, str.encode),
}

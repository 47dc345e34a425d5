"""How byte-level vocabularies split text into words. A GGUF file stores only the name of its rule."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PreTokenizer:
    patterns: tuple[str, ...] = ()  # each one splits the pieces that the previous one left
    ignore_merges: bool = False  # a word that is in the vocabulary is one token
    add_bos: bool = False  # unless the file says otherwise


_SUFFIXES = "'(?:s|t|re|ve|m|ll|d)"
_CONTRACTION = f"(?i:{_SUFFIXES})"
_SPACES = r"\s+(?!\S)|\s+"
_WHITESPACE = rf"\s*[\r\n]+|{_SPACES}"
_BEFORE_WORD = r"[^\r\n\p{L}\p{N}]?"
_SYMBOLS = r" ?[^\s\p{L}\p{N}]+"
_DIGIT, _UP_TO_3_DIGITS, _NUMBER = r"\p{N}", r"\p{N}{1,3}", r"\p{N}+"
_GPT2 = rf"{_SUFFIXES}| ?\p{{L}}+| ?{_NUMBER}|{_SYMBOLS}|{_SPACES}"
_BLOOM = r" ?[^\s()|.,!?\u2026\u3001\u3002\uff0c\u0964\u06d4\u060c]+"

_DEEPSEEK_SCRIPTS = r"[\u0800-\u9fa5\uac00-\ud7ff&&\S]+"
_DEEPSEEK_PUNCTUATION = r"\s?[!-/:-~\uff01-\uff0f\uff1a-\uff5e\u2018-\u201f\u3001\u3002]+"
# Letters that have case, without the ranges that DeepSeek's list leaves out.
_DEEPSEEK_WORD = (
    r"\s?[\p{Lu}\p{Ll}\p{Lt}&&[^\u0560-\u0588\u10c7-\u10ff\u1c80-\u1c8f\u2d00-\u2d2d\ua790-\uab6f"
    r"\x{10570}-\x{105bf}\x{10d40}-\x{10d8f}\x{16e40}-\x{1dfff}]]+"
)
_DEEPSEEK_V3 = (
    _UP_TO_3_DIGITS,
    r"[\u3040-\u30ff\u4e00-\u9fa5]+",
    r"[!-/:-@\[-`{-~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*|" + _WHITESPACE,
)


def _like_gpt4(digits: str, letters: str = r"\p{L}", after_symbols: str = r"[\r\n]*") -> str:
    symbols = rf" ?[^\s{letters}\p{{N}}]+{after_symbols}"
    return f"{_CONTRACTION}|{_BEFORE_WORD}[{letters}]+|{digits}|{symbols}|{_WHITESPACE}"


def _by_case(digits: str, after_word: str = "") -> str:
    """A capital after a small letter begins a word. Unlike llama.cpp, the models apply this beyond ASCII too."""
    upper, lower = (rf"[{cased}\p{{Lm}}\p{{Lo}}\p{{M}}]" for cased in (r"\p{Lu}\p{Lt}", r"\p{Ll}"))
    words = "|".join(_BEFORE_WORD + word + after_word for word in (f"{upper}*{lower}+", f"{upper}+{lower}*"))
    return rf"{words}|{digits}|{_SYMBOLS}[\r\n/]*|{_WHITESPACE}"


_LLAMA3 = (_like_gpt4(_UP_TO_3_DIGITS),)
_QWEN2 = (_like_gpt4(_DIGIT),)
_BY_NAMES = {
    "gpt-2 phi-2 mpt olmo jais gigachat a.x-4.0 mellum exaone4 trillion granite-docling": PreTokenizer((_GPT2,)),
    "smollm starcoder refact command-r codeshell exaone minerva-7b mellum2": PreTokenizer((_DIGIT, _GPT2)),
    "llama-bpe llama3 llama-v3 falcon3 falcon-h1 midm-2.0 lfm2 jina-v5-nano": PreTokenizer(
        _LLAMA3, ignore_merges=True, add_bos=True
    ),
    "dbrx smaug-bpe chatglm-bpe": PreTokenizer(_LLAMA3),
    "glm4 glm5": PreTokenizer(_LLAMA3, ignore_merges=True),
    "minicpm5": PreTokenizer((_UP_TO_3_DIGITS, _like_gpt4(_NUMBER)), ignore_merges=True),
    "qwen2 deepseek-r1-qwen kormo f2llmv2 domyn-edge megrez stablelm2 hunyuan solar-open grok-2": PreTokenizer(_QWEN2),
    "bailingmoe bailingmoe2 llada-moe": PreTokenizer(_QWEN2),
    "qwen35": PreTokenizer((_like_gpt4(_DIGIT, letters=r"\p{L}\p{M}"),)),
    "seed-coder": PreTokenizer((_like_gpt4(_DIGIT, after_symbols=""),)),
    "tekken pixtral": PreTokenizer((_by_case(_DIGIT),), ignore_merges=True, add_bos=True),
    "gpt-4o llama4 kanana2 talkie minimax-m2": PreTokenizer((_by_case(_UP_TO_3_DIGITS, f"{_CONTRACTION}?"),)),
    "deepseek-llm": PreTokenizer(
        (r"[\r\n]", _DEEPSEEK_WORD, _DEEPSEEK_PUNCTUATION, r"(?<!\s)\s+\z", _DEEPSEEK_SCRIPTS, _NUMBER)
    ),
    "deepseek-coder": PreTokenizer((r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", _DEEPSEEK_SCRIPTS, _DIGIT)),
    "deepseek-v3 hunyuan-dense joyai-llm": PreTokenizer(_DEEPSEEK_V3),
    "falcon": PreTokenizer((r"[\p{P}$+<=>^~|`]+", _GPT2, "[0-9]{3}")),
    "default": PreTokenizer((r"[\p{P}$+<=>^~|]+", _GPT2, _NUMBER, "[0-9]{3}")),
    "bloom poro-chat gpt3-finnish": PreTokenizer((_BLOOM,)),
    "viking": PreTokenizer((_BLOOM, _DIGIT)),
}
PRE_TOKENIZERS = {name: rule for names, rule in _BY_NAMES.items() for name in names.split()}

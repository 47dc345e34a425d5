"""Fill-in-the-middle prompts. A model's format is recognised by the markers in its vocabulary."""

import sys
from dataclasses import dataclass

from paceline.common.types.errors import Unsupported
from paceline.text.codec import TextCodec


@dataclass(frozen=True, slots=True)
class InfillFormat:
    """The tokens that precede each part of a document."""

    prefix: str
    suffix: str
    middle: str | None  # None if the output directly follows the last part
    ends: tuple[str, ...] = ()  # they end the middle, but a chat model often does not list them as EOS tokens
    suffix_first: bool = False

    @property
    def markers(self) -> tuple[str, ...]:
        return tuple(filter(None, (self.prefix, self.suffix, self.middle)))


FORMATS = {
    "Qwen, CodeGemma": InfillFormat(
        "<|fim_prefix|>",
        "<|fim_suffix|>",
        "<|fim_middle|>",
        ("<|fim_pad|>", "<|file_sep|>", "<|repo_name|>", "<|file_separator|>"),
    ),
    "StarCoder, Granite": InfillFormat("<fim_prefix>", "<fim_suffix>", "<fim_middle>", ("<fim_pad>", "<file_sep>")),
    "SantaCoder": InfillFormat("<fim-prefix>", "<fim-suffix>", "<fim-middle>", ("<fim-pad>",)),
    "DeepSeek": InfillFormat("<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>", ("<｜end▁of▁sentence｜>",)),
    "Code Llama": InfillFormat("▁<PRE>", "▁<SUF>", "▁<MID>", ("▁<EOT>",)),
    "Codestral": InfillFormat("[PREFIX]", "[SUFFIX]", None, suffix_first=True),
    "Seed-Coder": InfillFormat("<[fim-prefix]>", "<[fim-suffix]>", "<[fim-middle]>", suffix_first=True),
    "GLM": InfillFormat("<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"),
    "Falcon-H1": InfillFormat("<|prefix|>", "<|suffix|>", "<|middle|>"),
}
_DOCUMENT_ENDS = ("<|endoftext|>", "<|end_of_text|>")


def infill_format(codec: TextCodec) -> InfillFormat:
    """Raises Unsupported if the model has none."""
    for form in FORMATS.values():
        if len(codec.token_ids(form.markers)) == len(form.markers):
            return form
    problem = "this model has no known fill-in-the-middle tokens"
    raise Unsupported("suffix", problem=problem, hint=f"leave it out, or use a model such as {', '.join(FORMATS)}")


def encode_infill(
    codec: TextCodec, prefix: str, suffix: str, *, special: bool, max_tokens: int = sys.maxsize
) -> list[int]:
    """Return the prompt for the text between ``prefix`` and ``suffix``. The options are those of ``codec.encode``."""
    form = infill_format(codec)
    prefix_marker, suffix_marker, *middle = codec.token_ids(form.markers)
    before = [prefix_marker, *codec.encode(prefix, special=False, max_tokens=max_tokens)]
    after = [suffix_marker, *codec.encode_continuation(suffix, max_tokens - len(before))]
    leading = codec.added_around[0] if special else ()
    return [*leading, *(after + before if form.suffix_first else before + after), *middle]


def infill_stop_tokens(codec: TextCodec) -> list[int]:
    form = infill_format(codec)
    return codec.token_ids((*form.markers, *form.ends, *_DOCUMENT_ENDS))

"""The sampling that each family's makers recommend, for a model whose files have none.

The values are those of the model cards or of the original generation_config.json, for the default mode of a model
that can switch its reasoning off. Penalties are left out, because they differ within families.
"""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple


class Family(NamedTuple):
    name: str
    model_type: str  # a pattern for the start of the configuration's model_type
    model_name: str  # a pattern within the model's names, in lower case and with hyphens between words
    sampling: Mapping[str, float]


_GEMMA = {"temperature": 1.0, "top_k": 64, "top_p": 0.95}
_QWEN_INSTRUCT = {"temperature": 0.7, "top_k": 20, "top_p": 0.8}
_MISTRAL_TYPES = "llama|mistral|ministral"
# The first match applies, so a fine-tuned model precedes the family whose architecture it has.
FAMILIES = (
    Family("DeepSeek-R1", "llama|qwen|deepseek", "deepseek-?r1", {"temperature": 0.6, "top_p": 0.95}),
    Family("Devstral", _MISTRAL_TYPES, "devstral", {"temperature": 0.15}),
    Family("Gemma 3", "gemma3", "", _GEMMA),
    Family("Gemma 4", "gemma4", "", _GEMMA),
    Family("gpt-oss", "gpt_oss", "", {"temperature": 1.0, "top_k": 0, "top_p": 1.0}),
    Family("LFM2.5", "lfm2", r"lfm-?2\.5", {"temperature": 0.1, "top_k": 50}),
    Family("LFM2", "lfm2", "", {"temperature": 0.3, "min_p": 0.15}),
    Family("Llama 3", "llama", r"llama-?3(?![\db])", {"temperature": 0.6, "top_p": 0.9}),
    Family("Magistral", _MISTRAL_TYPES, "magistral", {"temperature": 0.7, "top_p": 0.95}),
    Family("Ministral 3", _MISTRAL_TYPES, "ministral-?3.*instruct", {"temperature": 0.15}),
    Family("Mistral Small 3", _MISTRAL_TYPES, "mistral-?small-?(3|24b)", {"temperature": 0.15}),
    Family("QwQ", "qwen2", "qwq", {"temperature": 0.6, "top_k": 40, "top_p": 0.95}),
    Family("Qwen2.5", "qwen2", r"qwen-?2\.5.*instruct", _QWEN_INSTRUCT),
    Family("Qwen3.5", "qwen3_5", "", {"temperature": 1.0, "top_k": 20, "top_p": 0.95}),
    Family("Qwen3-Coder-Next", "qwen3_next", "coder", {"temperature": 1.0, "top_k": 40, "top_p": 0.95}),
    Family("Qwen3-Coder", "qwen3", "coder", _QWEN_INSTRUCT),
    # Some files of the first Qwen3 models, which reason, are also named Instruct.
    Family("Qwen3 Instruct", "qwen3", "instruct.*2507|-(next|vl)-.*instruct", _QWEN_INSTRUCT),
    Family("Qwen3", "qwen3", "", {"temperature": 0.6, "top_k": 20, "top_p": 0.95}),
    Family("SmolLM3", "smollm3", "", {"temperature": 0.6, "top_p": 0.95}),
)


def family_of(model_type: str, names: Iterable[str]) -> Family | None:
    words = re.sub(r"[\s_:/]+", "-", " ".join(names).lower())
    if "base" in words.split("-"):  # the recommendations are for the tuned models
        return None
    matches = (one for one in FAMILIES if re.match(one.model_type, model_type) and re.search(one.model_name, words))
    return next(matches, None)

"""Drafters worth trying for a target, which ``paceline serve`` chooses from and ``paceline advise`` measures.

A family is recognised by the target's name alone. If the tokenizers differ after all, the drafts are translated.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from paceline.engine.loader import names, ollama, resolver
from paceline.engine.loader.footprint import Footprint, bytes_per_value
from paceline.engine.loader.gguf import files as gguf_files
from paceline.engine.loader.hub.ids import HubId
from paceline.engine.loader.tokenizer import has_chat_template
from paceline.local.spec import SHIPPED

DraftKind = Literal["sibling", "general", "self"]
CheckpointKind = Literal["dspark", "dflash", "eagle3"]

_SMOLLM2 = "https://arxiv.org/abs/2502.02737"
_HUB = "https://huggingface.co"
_VLLM_DRAFT_MODELS = "https://docs.vllm.ai/en/latest/features/speculative_decoding/draft_model/"
_DEEPSPEC = "https://github.com/deepseek-ai/DeepSpec#released-checkpoints"
_SPECULATORS = "https://github.com/vllm-project/speculators#supported-models"

_SIZE = r"(\d+(?:[._]\d+)?)([mb])(?![a-z0-9])"
_VARIANT = "(?:[-_](?:coder|vl))?"  # these keep the family's tokenizer
_PUBLISHER = r"(?:[a-z0-9-]+_)?"  # GGUF conversions are often named owner_model
# What a quantised copy adds to a model's name, as in Qwen3-8B-UD-Q4_K_XL.gguf.
_QUANTISED = r"(?:[-_.](?:gguf|ud|i1|qat|i?q\d\w*|b?f16|(?:nv|mx)?fp[48]|awq|gptq|int[48]|dynamic))+"
_CACHED_SNAPSHOT = re.compile(r"models--([^/]+?)--([^/]+)/snapshots/[^/]+$")


@dataclass(frozen=True, slots=True)
class Shape:
    """Enough of a model's dimensions to estimate its speed and memory before anything is downloaded."""

    millions: int  # of parameters
    layers: int
    key_width: int  # of all KV heads together

    def footprint(self, dtype: str, quantisation: str) -> Footprint:
        parameters = self.millions * 10**6
        weights = int(parameters * bytes_per_value(dtype, quantisation))
        kv_per_token = int(2 * self.layers * self.key_width * bytes_per_value(dtype))
        return Footprint(weights, kv_per_token, features_per_token=0, layers=self.layers, parameters=parameters)


@dataclass(frozen=True, slots=True)
class CatalogueDraft:
    name: str
    model: str  # as --draft-model takes it
    kind: DraftKind
    shape: Shape
    source: str  # the URL that documents it


@dataclass(frozen=True, slots=True)
class PublishedDrafter:
    kind: CheckpointKind
    model: str  # a Hugging Face id
    source: str


GENERAL_DRAFT = CatalogueDraft(names.DEMO_MODEL_ID, names.DEMO, "general", Shape(135, 30, 192), _SMOLLM2)


@dataclass(frozen=True, slots=True)
class _Draft:
    billions: float  # as in its name, to compare with the target's
    instruct: str
    base: str
    shape: Shape


@dataclass(frozen=True, slots=True)
class _Family:
    pattern: str  # the part of a lower-case name before the size
    owner: str
    drafts: tuple[_Draft, ...]
    source: str
    instruct_by_default: bool = False  # base models are marked instead


_FAMILIES = (
    _Family(
        r"smollm2",
        "HuggingFaceTB",
        (
            _Draft(0.135, "SmolLM2-135M-Instruct", "SmolLM2-135M", GENERAL_DRAFT.shape),
            _Draft(0.36, "SmolLM2-360M-Instruct", "SmolLM2-360M", Shape(362, 32, 320)),
        ),
        _SMOLLM2,
    ),
    _Family(
        r"(?:meta-)?llama-?3[._][123]",  # Llama 3.0 names some special tokens differently
        "meta-llama",
        (
            _Draft(1, "Llama-3.2-1B-Instruct", "Llama-3.2-1B", Shape(1236, 16, 512)),
            _Draft(3, "Llama-3.2-3B-Instruct", "Llama-3.2-3B", Shape(3213, 28, 1024)),
        ),
        f"{_HUB}/blog/llama32",
    ),
    _Family(
        r"qwen2[._]5",
        "Qwen",
        (
            _Draft(0.5, "Qwen2.5-0.5B-Instruct", "Qwen2.5-0.5B", Shape(494, 24, 128)),
            _Draft(1.5, "Qwen2.5-1.5B-Instruct", "Qwen2.5-1.5B", Shape(1544, 28, 256)),
        ),
        "https://lmstudio.ai/docs/python/llm-prediction/speculative-decoding",
    ),
    _Family(
        r"qwen3",
        "Qwen",
        (
            _Draft(0.6, "Qwen3-0.6B", "Qwen3-0.6B-Base", Shape(596, 28, 1024)),
            _Draft(1.7, "Qwen3-1.7B", "Qwen3-1.7B-Base", Shape(1721, 28, 1024)),
        ),
        _VLLM_DRAFT_MODELS,
        instruct_by_default=True,
    ),
    _Family(
        r"gemma-?2",
        "google",
        (_Draft(2, "gemma-2-2b-it", "gemma-2-2b", Shape(2614, 26, 1024)),),
        f"{_HUB}/blog/gemma-july-update",
    ),
    _Family(
        r"gemma-?3",
        "google",
        (
            _Draft(0.27, "gemma-3-270m-it", "gemma-3-270m", Shape(268, 18, 256)),
            _Draft(1, "gemma-3-1b-it", "gemma-3-1b-pt", Shape(1000, 26, 256)),
        ),
        "https://ai.google.dev/gemma/docs/core",
    ),
)


def _deepspec(size: str) -> list[PublishedDrafter]:
    kinds: tuple[CheckpointKind, ...] = ("dspark", "dflash")
    return [PublishedDrafter(kind, f"deepseek-ai/{kind}_qwen3_{size}_block7", _DEEPSPEC) for kind in kinds]


def _red_hat(name: str, kind: CheckpointKind = "eagle3") -> PublishedDrafter:
    return PublishedDrafter(kind, f"RedHatAI/{name}-speculator.{kind}", _SPECULATORS)


# Only formats that `paceline drafter import` reads, which excludes DeepSpec's EAGLE-3 and z-lab's DFlash.
_PUBLISHED = {
    "Qwen/Qwen3-4B": _deepspec("4b"),
    "Qwen/Qwen3-8B": [*_deepspec("8b"), _red_hat("Qwen3-8B"), _red_hat("Qwen3-8B", "dflash")],
    "Qwen/Qwen3-14B": [*_deepspec("14b"), _red_hat("Qwen3-14B")],
    "Qwen/Qwen3-32B": [_red_hat("Qwen3-32B")],
    "Qwen/Qwen3-30B-A3B-Instruct-2507": [_red_hat("Qwen3-30B-A3B-Instruct-2507")],
    "meta-llama/Llama-3.1-8B-Instruct": [_red_hat("Llama-3.1-8B-Instruct")],
    "meta-llama/Llama-3.3-70B-Instruct": [_red_hat("Llama-3.3-70B-Instruct")],
}
# Only vLLM loads these, as heads.
_VLLM_ONLY = {
    f"{owner}/{name}": [_red_hat(name)]
    for owner, name in (
        ("openai", "gpt-oss-20b"),
        ("openai", "gpt-oss-120b"),
        ("google", "gemma-4-26B-A4B-it"),
        ("google", "gemma-4-31B-it"),
        ("Qwen", "Qwen3-235B-A22B"),
        ("Qwen", "Qwen3-235B-A22B-Instruct-2507"),
    )
} | {"Qwen/Qwen3.6-35B-A3B": [_red_hat("Qwen3.6-35B-A3B", "dspark")]}
_HEAD_KINDS = ("dspark", "eagle3")

_ASSISTED = tuple(f"google/gemma-4-{size}-it" for size in ("E2B", "E4B", "12B", "26B-A4B", "31B"))


def shipped_drafter(target: resolver.LocalModel) -> Path | None:
    """Return the bundled drafter if the target has exactly the weights that it was trained on, under any name."""
    is_demo = target.folder == resolver.demo_folder() or target.folder.name == names.DEMO_REVISION
    return SHIPPED[names.DEMO] if is_demo and target.layers is None else None


def bundled_adapter(kind: DraftKind, target: resolver.LocalModel) -> Path | None:
    """Return the general draft's adapter if the target is a chat model.

    Base models write other text than it was trained on, and SmolLM2's siblings are closer to the untuned draft.
    """
    return names.GENERAL_ADAPTER if kind == "general" and has_chat_template(target) else None


def wrote_bundled_text(model: str) -> bool:
    """Whether the bundled adapter was trained on this model's answers, in any quantisation."""
    return "smollm3" in _identify(model)[1].lower()


def draft_models(model: str) -> list[CatalogueDraft]:
    """Return the target's siblings, and the general draft unless it is one of them or cannot help."""
    found, name = siblings(model), _identify(model)[1].lower()
    is_useless = not name or names.is_fake(name) or "smollm2-135m" in name
    return found if is_useless or any(one.shape == GENERAL_DRAFT.shape for one in found) else [*found, GENERAL_DRAFT]


def siblings(model: str) -> list[CatalogueDraft]:
    """Return at most two smaller models of the target's family, the smallest first."""
    name = _identify(model)[1].lower()
    for family in _FAMILIES:
        if match := re.match(rf"{_PUBLISHER}{family.pattern}{_VARIANT}[-_]{_SIZE}", name):
            billions = float(match[1].replace("_", ".")) / (1000 if match[2] == "m" else 1)
            words = set(re.split(r"[^a-z0-9]+", name[match.end() :]))
            is_instruct = "base" not in words if family.instruct_by_default else bool(words & {"instruct", "it"})
            smaller = (one for one in family.drafts if one.billions < billions)
            return [_sibling(family, one.instruct if is_instruct else one.base, one.shape) for one in smaller]
    return []


def _sibling(family: _Family, name: str, shape: Shape) -> CatalogueDraft:
    repository = f"{family.owner}/{name}"
    model = names.DEMO if repository == names.DEMO_REPOSITORY else repository  # avoids a second download
    return CatalogueDraft(name, model, "sibling", shape, family.source)


def published_drafters(model: str) -> list[PublishedDrafter]:
    """Return checkpoints that were trained for this target. They need ``paceline drafter import``."""
    return next((list(drafters) for target, drafters in _PUBLISHED.items() if _is_copy(model, target)), [])


def published_heads(model: str) -> list[PublishedDrafter]:
    """Return checkpoints that were trained for this target, and that a vLLM verifier can run as its head."""
    known = _PUBLISHED | _VLLM_ONLY
    found = (one for target, drafters in known.items() if _is_copy(model, target) for one in drafters)
    return [one for one in found if one.kind in _HEAD_KINDS]


def assistant(model: str) -> str | None:
    """Return the Hugging Face id of the head that Gemma 4 has in a repository of its own."""
    return next((f"{target}-assistant" for target in _ASSISTED if _is_copy(model, target)), None)


def _is_copy(model: str, original: str) -> bool:
    """Whether the model is the original or a quantised copy. Another owner's model of the same name may be neither."""
    owner, name = (part.lower() for part in _identify(model))
    original_owner, original_name = original.lower().split("/")
    name = name.replace("meta-llama-", "llama-")  # Meta renamed its repositories after many copies were made
    if name == original_name:
        return owner in {"", original_owner}
    return re.fullmatch(f"{_PUBLISHER}{re.escape(original_name)}{_QUANTISED}", name) is not None


def _identify(model: str) -> tuple[str, str]:
    """Return a model's owner and name. Either is empty if it is unknown."""
    parsed = names.parse(model)
    if parsed.layers is not None:  # a truncated model has neither the size nor the hidden states that its name implies
        return "", ""
    hub_id = HubId(names.DEMO_REPOSITORY) if parsed.base == names.DEMO else parsed.hub_id
    if hub_id:
        owner, name = hub_id.repository.split("/")
        return owner, name
    local = parsed.local_path
    if local and ollama.BLOB_NAME.fullmatch(local.name):  # Ollama's names omit words such as Instruct
        return "", gguf_files.declared_name(local)
    path = os.path.abspath(local or os.path.expanduser(parsed.base))
    snapshot = _CACHED_SNAPSHOT.search(path)
    return (snapshot[1], snapshot[2]) if snapshot else ("", os.path.basename(path))

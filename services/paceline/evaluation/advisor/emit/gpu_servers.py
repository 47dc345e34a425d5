"""Command lines for vLLM, SGLang and TGI. Each function raises Inexpressible."""

import json
from collections.abc import Mapping
from pathlib import Path

from paceline.common.config.draft import DraftConfig
from paceline.evaluation.advisor.advice import DrafterOption, Target
from paceline.evaluation.advisor.emit.names import Model, absolute, exported, safetensors
from paceline.evaluation.advisor.emit.settings import Inexpressible, Note, Settings, as_shell


def vllm(target: Target, candidate: DrafterOption | None, k: int) -> Settings:
    notes: list[Note] = []
    model = _target(target, "--quantization", notes)
    options = _given({"--revision": model.revision, "--tensor-parallel-size": _ranks(target)})
    if candidate:
        config: dict[str, object] = {"method": candidate.method, "num_speculative_tokens": k}
        if candidate.method == "self":
            raise Inexpressible("vLLM lacks the method `self`, which drafts with a 4-bit copy of the target.")
        if candidate.method == "ngram":
            defaults = DraftConfig()
            config |= {"prompt_lookup_min": defaults.ngram_min, "prompt_lookup_max": defaults.ngram_max}
        elif candidate.method == "model":
            draft = safetensors(candidate.model, notes, "draft")
            config |= _given({"method": "draft_model", "model": draft.location, "revision": draft.revision})
            notes.append("Unlike Paceline, vLLM refuses a draft model whose vocab_size differs from the target's.")
        else:
            config["model"] = exported(target, candidate, model, "speculators", notes)
        options["--speculative-config"] = json.dumps(config)
    return Settings(as_shell(["vllm", "serve", model.location], options), notes)


def sglang(target: Target, candidate: DrafterOption | None, k: int) -> Settings:
    notes: list[Note] = []
    model = _target(target, "--quantization", notes)
    options = _given({"--model-path": model.location, "--revision": model.revision, "--tp-size": _ranks(target)})
    if candidate:
        # SGLang verifies a tree unless its breadth is 1, and its count of draft tokens includes the last known token.
        speculative: dict[str, object]
        if candidate.method == "ngram":
            speculative = {"algorithm": "NGRAM", "ngram-max-bfs-breadth": 1}
        elif candidate.method == "model":
            draft = safetensors(candidate.model, notes, "draft")
            speculative = {"algorithm": "STANDALONE", "draft-model-path": draft.location}
            speculative |= {"draft-model-revision": draft.revision, "num-steps": k, "eagle-topk": 1}
        elif candidate.method == "dspark":
            _require_deepspec_layout(candidate)
            folder = exported(target, candidate, model, "deepspec", notes)
            speculative = {"algorithm": "DSPARK", "draft-model-path": folder, "dspark-block-size": k}
        elif candidate.method == "self":
            raise Inexpressible("SGLang lacks the method `self`, which drafts with a 4-bit copy of the target.")
        else:
            raise Inexpressible(
                f"SGLang has the algorithm {candidate.method.upper()}, but `paceline drafter export` does not write "
                "the checkpoint format that its documentation uses."
            )
        speculative["num-draft-tokens"] = k + 1
        options |= {f"--speculative-{name}": value for name, value in _given(speculative).items()}
    return Settings(as_shell(["python", "-m", "sglang.launch_server"], options), notes)


def tgi(target: Target, candidate: DrafterOption | None, k: int) -> Settings:
    notes: list[Note] = []
    model = _target(target, "--quantize", notes)
    if candidate and candidate.method != "ngram":
        raise Inexpressible(f"TGI lacks the method `{candidate.method}`; it speculates with n-grams or Medusa heads.")
    options = {"--model-id": model.location, "--revision": model.revision, "--speculate": k if candidate else None}
    options["--num-shard"] = _ranks(target)
    return Settings(as_shell(["text-generation-launcher"], _given(options)), notes)


def _target(target: Target, quantise_flag: str, notes: list[Note]) -> Model:
    if target.weights:
        notes.append(
            f"--weights {target.weights} has no exact equivalent, so the model is not quantised here. "
            f"Use a quantised checkpoint or {quantise_flag}."
        )
    return safetensors(target.model, notes)


def _ranks(target: Target) -> int | None:
    return target.tensor_parallel_size if target.tensor_parallel_size > 1 else None


def _given(options: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in options.items() if value is not None}


def _require_deepspec_layout(candidate: DrafterOption) -> None:
    try:
        config = json.loads(Path(absolute(candidate.model), "config.json").read_bytes())
        vocab_size = config["transformer_layer_config"]["vocab_size"]
        fits = config["draft_vocab_size"] == vocab_size and config["sample_from_anchor"]
    except OSError, ValueError, KeyError, TypeError:
        return  # the export reports what is wrong with the folder
    if not fits:
        raise Inexpressible(
            "SGLang reads DSpark drafters in DeepSpec's format, which cannot hold this one. "
            f"Train one with --draft-vocab {vocab_size}."
        )

"""Settings for ``paceline serve``."""

import shlex
from collections.abc import Sequence
from typing import Any

from paceline.common.types.capabilities import VLLM
from paceline.engine.kv_cache.capacity import MAX_TOKENS
from paceline.evaluation.advisor.advice import CHECKPOINT_METHODS, DrafterOption, Target
from paceline.evaluation.advisor.emit.names import absolute, portable
from paceline.evaluation.advisor.emit.settings import Command, Inexpressible, Settings, as_yaml
from paceline.local.spec import NO_MODEL, SELF, SHIPPED


def up_command(target: Target, candidate: DrafterOption | None, engine_args: Sequence[str] = ()) -> str:
    """Return the shell command that serves the target with a candidate, or without speculation for None."""
    words = _models(target, candidate)
    if target.engine == VLLM and candidate and candidate.method != "ngram":
        section = "hidden" if candidate.method in CHECKPOINT_METHODS else "engine"
        words += ["--set", f"draft.{section}.device=cuda"]
    return _with_engine_args(words, target, engine_args)


def pool_command(target: Target, candidate: DrafterOption, verifiers: int, kv_tokens: int) -> str:
    """The draft model gets the GPU after the verifiers', and a KV cache of at least ``kv_tokens``."""
    words = [*_models(target, candidate), "--verifiers", str(verifiers)]
    words += ["--set", f"draft.engine.device=cuda:{verifiers * target.tensor_parallel_size}"]
    if kv_tokens > MAX_TOKENS:
        words += ["--set", f"draft.engine.kv_tokens={kv_tokens}"]
    return _with_engine_args(words, target)


def _models(target: Target, candidate: DrafterOption | None) -> list[str]:
    words = ["paceline", "serve", "--model", target.model]
    if target.engine == VLLM:
        words += ["--engine", VLLM]
    if target.weights:
        words += ["--weights", target.weights]
    if candidate is None:
        words += ["--drafts", "0"]
    elif candidate.method in {"model", "self"}:
        words += ["--draft-model", SELF if candidate.method == "self" else candidate.model]
    elif candidate.method == "ngram":
        words += ["--draft-model", NO_MODEL]
    if candidate and candidate.method in CHECKPOINT_METHODS:
        words += ["--drafter-checkpoint", candidate.model]
    elif target.model in SHIPPED:
        words += ["--drafter-checkpoint", NO_MODEL]
    return words


def _with_engine_args(words: Sequence[str], target: Target, engine_args: Sequence[str] = ()) -> str:
    args = [*_parallelism(target), *engine_args]
    return shlex.join([*words, "--", *args] if args else words)


def _parallelism(target: Target) -> list[str]:
    size = target.tensor_parallel_size
    return [f"--tensor-parallel-size={size}"] if size > 1 else []


def write(target: Target, candidate: DrafterOption | None) -> Settings:
    """Write a file for ``paceline serve --config``. Raises Inexpressible."""
    engine = {"model": portable(target.model), **engine_options(target, candidate)}
    # `up` would add the demo model's drafter or choose a draft model, unless the file clears these keys.
    verifier: dict[str, Any] = {"engine": engine, "projectors": []}
    draft: dict[str, Any] = {"engine": None, "hidden": {"checkpoint": ""}}
    device = {"device": "cuda"} if target.engine == VLLM else {}
    if candidate and candidate.method != "ngram":
        if candidate.method in CHECKPOINT_METHODS:
            verifier["projectors"] = [absolute(candidate.model)]
            draft["hidden"] = {"checkpoint": absolute(candidate.model), "target": engine["model"], **device}
        else:
            draft["engine"] = {"model": SELF if candidate.method == "self" else portable(candidate.model), **device}
    start = Command(["paceline", "serve", "--config", "FILE", *([] if candidate else ["--drafts", "0"])])
    router = {} if candidate else {"router": {"default_draft_tokens": 0}}  # in case --drafts is left out
    return Settings(as_yaml({"verifier": verifier, "draft": draft, **router}), ["Start it with:", start])


def engine_options(target: Target, candidate: DrafterOption | None) -> dict[str, Any]:
    """Return the verifier's engine settings other than the model. Raises Inexpressible."""
    if target.engine != VLLM:
        return {"weights": target.weights} if target.weights else {}
    if target.weights:
        raise Inexpressible(f"The vLLM engine has no --weights {target.weights}; use a quantised checkpoint.")
    if candidate and candidate.method == "self":
        raise Inexpressible("The vLLM engine cannot draft with a 4-bit copy of the target.")
    args = _parallelism(target)
    return {"name": VLLM, "vllm": {"args": args}} if args else {"name": VLLM}

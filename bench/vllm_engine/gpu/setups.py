"""The clusters to check, one for each kind of drafter, and vLLM's own counterpart of each."""

import json
from argparse import Namespace
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import torch
from paceline.common.types.messages import HEAD
from paceline.drafters.hidden import convert
from paceline.drafters.selection import checkpoint_kind
from paceline.engine.loader import resolver
from paceline.local.spec import NO_MODEL, SHIPPED, ClusterSpec
from paceline.vllm_adapter.head import METHODS

from bench.lib.arguments import NO_GENERATION_CONFIG
from bench.vllm_engine.servers import MODEL_NAME

LOOKUP, MODEL, HIDDEN = "ngram", "model", "hidden"
KINDS = (LOOKUP, MODEL, HIDDEN, HEAD)
NUM_DRAFT_TOKENS = 4
CONTEXT = "--max-model-len=4096"


class Setup(NamedTuple):
    drafter: str  # as a request names it
    spec: ClusterSpec
    counterpart: str  # vLLM's --speculative-config


def vllm_args(arguments: Namespace) -> tuple[str, ...]:
    return CONTEXT, *arguments.vllm_arg


def base_spec(arguments: Namespace) -> ClusterSpec:
    return ClusterSpec(
        model=arguments.model,
        drafter_checkpoint=NO_MODEL,
        engine="vllm",
        engine_args=vllm_args(arguments),
        settings=(
            NO_GENERATION_CONFIG,
            f"verifier.engine.model_id={MODEL_NAME}",
            "verifier.admin_port=0",
            *arguments.set,
        ),
    )


def make_setups(arguments: Namespace, scratch: Path) -> list[Setup]:
    """Fetch the models and export the drafter for vLLM. Blocks."""
    base = base_spec(arguments)
    setups = []
    if LOOKUP in arguments.drafters:
        setups.append(Setup(LOOKUP, base, _speculation("ngram_gpu", prompt_lookup_min=2, prompt_lookup_max=5)))
    if MODEL in arguments.drafters:
        spec = _drafting_on(arguments.draft_device, "engine", replace(base, draft_model=arguments.draft_model))
        if arguments.draft_device != "cpu":  # so that a fallback to the native engine fails the run
            spec = replace(spec, settings=("draft.engine.name=vllm", *spec.settings))
        folder = resolver.fetch(arguments.draft_model, print)
        setups.append(Setup(MODEL, spec, _speculation("draft_model", model=str(folder))))
    if HEAD in arguments.drafters and arguments.head:
        setups.append(_with_head(base, arguments.head))
    needs_head = HEAD in arguments.drafters and not arguments.head
    if HIDDEN in arguments.drafters or needs_head:
        base = base if arguments.drafter_checkpoint else replace(base, model="demo")
        checkpoint = arguments.drafter_checkpoint or SHIPPED["demo"]
        kind = checkpoint_kind(checkpoint, "--drafter-checkpoint")
        counterpart = _export(checkpoint, kind, base.model, scratch / kind)
        if HIDDEN in arguments.drafters:
            spec = _drafting_on(arguments.draft_device, "hidden", replace(base, drafter_checkpoint=checkpoint))
            setups.append(Setup(kind, spec, counterpart))
        if needs_head and kind not in METHODS:
            raise SystemExit(f"A {kind} drafter cannot be a head. Give --head, or leave `head` out of --drafters.")
        if needs_head:
            setups.append(_with_head(base, counterpart))
    return setups


def with_redis(spec: ClusterSpec) -> ClusterSpec:
    return replace(spec, settings=("cache.redis=own", *spec.settings))


def _speculation(method: str, **options: object) -> str:
    return json.dumps({"method": method, "num_speculative_tokens": NUM_DRAFT_TOKENS, **options})


def _drafting_on(device: str, section: str, spec: ClusterSpec) -> ClusterSpec:
    return replace(spec, settings=(f"draft.{section}.device={device}", *spec.settings))


def _with_head(spec: ClusterSpec, config: str) -> Setup:
    return Setup(HEAD, with_redis(spec).with_engine_args(f"--speculative-config={config}"), config)


def _export(checkpoint: Path, kind: str, model: str, folder: Path) -> str:
    target = resolver.resolve(model, print)
    drafter = convert.load_for_export(checkpoint, target)
    convert.export(drafter, folder, form=convert.SPECULATORS, verifier=str(target.folder), dtype=torch.bfloat16)
    proposal = json.loads((folder / "config.json").read_text())["speculators_config"]["proposal_methods"][0]
    return _speculation(kind, model=str(folder), num_speculative_tokens=proposal["speculative_tokens"])

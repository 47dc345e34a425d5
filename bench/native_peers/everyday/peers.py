"""The peers and the settings that are screened. Preparing one builds it and converts its models."""

from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paceline.common.runtime.machine.resources import available_cpus
from paceline.engine.loader import names

from bench.everyday.options import BF16, Q4_K_M, gguf_file
from bench.lib import machine
from bench.native_peers.everyday.server import PeerServer, request_fields, server_command
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.llama_cpp.programs import IK_LLAMA_CPP, LLAMA_CPP, Project
from bench.speculation.pair.auto.draft_replay import load_codec

Stage = Mapping[str, Sequence[str]]
"""Alternative command-line options, by name."""
MAX_PROMPT_TOKENS = 1536
ATTENTION: Stage = {"flash attention off": ("--flash-attn", "off")}
_LOOKUP_TOKENS = "3"  # to match and to draft; the default match of 12 tokens is rare in a chat
_IK_DRAFTS = ((2, 0.0), (3, 0.4), (3, 0.75), (8, 0.75))  # the most tokens, and the probability at which drafting stops


@dataclass(frozen=True, slots=True)
class ChatPeer:
    defaults: Sequence[PeerServer]  # one for each model file
    stages: Sequence[Stage]


def _llama_cpp(arguments: Namespace, weights: str) -> ChatPeer:
    """It refuses a draft model with another vocabulary, so a 16-bit target drafts with its own quantised file."""
    sizes = ("--spec-ngram-simple-size-n", _LOOKUP_TOKENS, "--spec-ngram-simple-size-m", _LOOKUP_TOKENS)
    drafters: dict[str, Sequence[str]] = {"n-gram lookup": ("--spec-type", "ngram-simple", *sizes)}
    if weights == BF16:
        draft = ("--spec-type", "draft-simple", "--spec-draft-model", gguf_file(arguments, Q4_K_M))
        for length in (3, 7):
            drafters[f"Q4_K_M draft of {length} tokens"] = (*draft, "--spec-draft-n-max", str(length))
    return ChatPeer(_defaults(LLAMA_CPP, arguments, weights), [ATTENTION, drafters])


def _ik_llama_cpp(arguments: Namespace, weights: str) -> ChatPeer:
    sizes = ("--spec-ngram-size-n", _LOOKUP_TOKENS, "--spec-ngram-size-m", _LOOKUP_TOKENS)
    drafters: dict[str, Sequence[str]] = {"n-gram lookup": ("--spec-type", "ngram-simple", *sizes)}
    draft = ("--model-draft", converted(names.DEMO, "Q8_0"), "--threads-draft", str(len(available_cpus())))
    for length, probability in _IK_DRAFTS:
        limits = ("--draft-max", str(length), "--draft-p-min", str(probability))
        drafters[f"135M draft of {length} tokens above p = {probability:g}"] = (*draft, *limits)
    layout = {"repacked": ("--run-time-repack",)}
    return ChatPeer(_defaults(IK_LLAMA_CPP, arguments, weights), [layout, ATTENTION, drafters])


def _defaults(project: Project, arguments: Namespace, weights: str) -> list[PeerServer]:
    command = [*server_command(project, len(available_cpus()), MAX_PROMPT_TOKENS + arguments.max_tokens), "--jinja"]
    fields = request_fields(load_codec(arguments.model).sampling)
    return [
        PeerServer(project.origin(), name.upper(), (*command, "--model", gguf_file(arguments, name)), fields)
        for name in _file_types(weights)
    ]


def _file_types(weights: str) -> tuple[str, ...]:
    """Without bfloat16 dot products, BF16 files are slower than F16 files."""
    if weights != BF16:
        return (weights,)
    return (BF16, "f16") if machine.has_bf16_dots() else ("f16",)


PEERS = {LLAMA_CPP.name: _llama_cpp, IK_LLAMA_CPP.name: _ik_llama_cpp}

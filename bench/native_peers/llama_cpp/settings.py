"""The settings of llama.cpp that are screened."""

from __future__ import annotations

from functools import partial

from bench.lib import machine
from bench.native_peers.llama_cpp import programs
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.llama_cpp.server import llama_server
from bench.native_peers.peer import Job, Peer, Setting

GGUF_TYPES = {16: "F16", 8: "Q8_0", 4: "Q4_0"}
# Its default of 12 matching tokens would never draft in a short answer.
_LOOKUP = ("--spec-type", "ngram-simple", "--spec-ngram-simple-size-n", "3", "--spec-ngram-simple-size-m", "3")
_DRAFT_LENGTHS = (3, 7)


def prepare(job: Job) -> Peer:
    programs.program(programs.SERVER)
    # Without bfloat16 dot products, BF16 files are the slower ones.
    types = ("BF16", "F16") if job.bits == 16 and machine.has_bf16_dots() else (GGUF_TYPES[job.bits],)
    plain = {
        f"{gguf_type}, flash attention {flash}": (converted(job.model, gguf_type), "--flash-attn", flash)
        for gguf_type in types
        for flash in ("on", "off")
    }
    drafters: dict[str, tuple[str, ...]] = {"n-gram lookup": _LOOKUP}
    if job.draft:
        model, bits = job.draft
        draft = ("--spec-type", "draft-simple", "--spec-draft-model", converted(model, GGUF_TYPES[bits]))
        for length in _DRAFT_LENGTHS:
            drafters[f"{GGUF_TYPES[bits]} draft of {length} tokens"] = (*draft, "--spec-draft-n-max", str(length))

    def setting(name: str, *options: str) -> Setting:
        return Setting(name, partial(llama_server, *options, threads=job.threads, context_tokens=job.context_tokens))

    return Peer(
        programs.origin(),
        [setting(name, *options) for name, options in plain.items()],
        lambda base: [setting(f"{base.name}, {name}", *plain[base.name], *more) for name, more in drafters.items()],
    )

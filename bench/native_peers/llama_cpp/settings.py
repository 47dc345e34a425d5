"""The plain settings of llama.cpp that are screened."""

from functools import partial

from bench.lib import machine
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.native_peers.llama_cpp.programs import LLAMA_CPP, SERVER
from bench.native_peers.llama_cpp.server import llama_server
from bench.native_peers.peer import Job, Peer, Setting

GGUF_TYPES = {16: "F16", 8: "Q8_0", 4: "Q4_0"}


def prepare(job: Job) -> Peer:
    LLAMA_CPP.program(SERVER)
    # Without bfloat16 dot products, BF16 files are the slower ones.
    types = ("BF16", "F16") if job.bits == 16 and machine.has_bf16_dots() else (GGUF_TYPES[job.bits],)
    plain = {
        f"{gguf_type}, flash attention {flash}": (converted(job.model, gguf_type), "--flash-attn", flash)
        for gguf_type in types
        for flash in ("on", "off")
    }

    def setting(name: str, *options: str) -> Setting:
        return Setting(name, partial(llama_server, *options, threads=job.threads, context_tokens=job.context_tokens))

    return Peer(LLAMA_CPP.origin(), [setting(name, *options) for name, options in plain.items()])

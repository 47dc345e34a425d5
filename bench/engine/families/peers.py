"""The settings of llama.cpp and ik_llama.cpp that are screened for plain decoding and prefill."""

from pathlib import Path

from bench.native_peers.everyday.server import PeerServer, request_fields, server_command
from bench.native_peers.llama_cpp.programs import IK_LLAMA_CPP, LLAMA_CPP, Project

_CONTEXT_TOKENS = 1024
_NO_FLASH_ATTENTION = ("--flash-attn", "off")
_REPACK = ("--run-time-repack",)


def peer_settings(file: Path, threads: int) -> list[PeerServer]:
    def defaults(project: Project) -> PeerServer:
        command = (*server_command(project, threads, _CONTEXT_TOKENS), "--model", str(file))
        return PeerServer(project.origin(), project.name, command, request_fields({"temperature": 0, "top_k": 1}))

    original, fork = defaults(LLAMA_CPP), defaults(IK_LLAMA_CPP)
    return [
        original,
        original.with_options("flash attention off", _NO_FLASH_ATTENTION),
        fork,
        fork.with_options("repacked", _REPACK),
        fork.with_options("repacked, flash attention off", (*_REPACK, *_NO_FLASH_ATTENTION)),
    ]

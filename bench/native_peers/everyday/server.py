"""Runs the llama-server of llama.cpp or of a fork as a chat server."""

import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

from paceline.common.runtime.reloader import file_signature

from bench.everyday.client import Endpoint, connect
from bench.lib.ports import LOOPBACK, free_port
from bench.native_peers.llama_cpp.programs import LLAMA_CPP, SERVER, Project
from bench.native_peers.llama_cpp.server import wait_until_loaded
from bench.native_peers.peer import peer_process


@dataclass(frozen=True, slots=True)
class PeerServer:
    build: str  # this and the next are for the report
    setting: str
    command: tuple[str, ...]
    fields: Mapping[str, object] = field(hash=False)  # of every request

    @property
    def identity(self) -> str:
        """Includes the state of the program and the models."""
        return json.dumps([[(word, file_signature(word)) for word in self.command], self.fields])

    def with_options(self, name: str, options: Sequence[str]) -> PeerServer:
        return replace(self, setting=f"{self.setting}, {name}", command=(*self.command, *options))

    @asynccontextmanager
    async def start(self) -> AsyncIterator[Endpoint]:
        port = free_port()
        command = [*self.command, "--host", LOOPBACK, "--port", str(port)]
        async with peer_process(command, logs_to_stdout=True) as process, connect(f"http://{LOOPBACK}:{port}") as http:
            await wait_until_loaded(process, http)
            yield Endpoint(http, f"{self.build}; {self.setting}", self.fields, watched_pids=(process.pid,))


def server_command(project: Project, threads: int, context_tokens: int) -> list[str]:
    """Return the command of a server with one slot and no prompt cache, without its model."""
    command = [project.program(SERVER)]
    command += ["--threads", str(threads)]
    command += ["--parallel", "1"]
    command += ["--ctx-size", str(context_tokens)]
    command += ["--cache-ram", "0"]
    if project is LLAMA_CPP:  # its fork lacks these options
        command += ["--fit", "off", "--offline"]
    return command


def request_fields(sampling: Mapping[str, float]) -> dict[str, object]:
    """Replace the server's own sampling defaults, which would narrow the model's, and turn its prompt cache off."""
    return {
        "temperature": sampling.get("temperature", 1.0),
        "top_k": sampling.get("top_k", 0),
        "top_p": sampling.get("top_p", 1.0),
        "min_p": sampling.get("min_p", 0.0),
        "repeat_penalty": sampling.get("repetition_penalty", 1.0),
        "cache_prompt": False,
    }

"""Inputs past each documented limit, and the time that the command takes to refuse them under a memory cap."""

import os
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

MEMORY_CAP_BYTES = 1_500_000_000
TIMEOUT_S = 40.0
_MB = 1_000_000
_BLOCK_CHARS = 1 << 20
_UP = ("up", "--model", "fake:", "--http-port", "0", "--grpc-port", "0")
_GUARDRAILS = ("guardrails", "check", "{}")
_CONFIG = (*_UP, "--config", "{}")
_KEYS = (*_UP, "--set", "router.api_keys_file={}")
_QUESTION = ("simulate", "{}")
_TRACE = ("simulate", "--set", "workload.trace={}")
_EVAL = ("eval", "--limit", "0", "{}")


@dataclass(frozen=True, slots=True)
class Case:
    """The file is ``head``, then ``unit`` repeated ``count`` times, with a counter for any ``%d``."""

    name: str
    command: tuple[str, ...]
    message: str  # a part of the refusal, which shows that it is for the right reason
    head: str
    unit: str = ""
    count: int = 0
    suffix: str = ".yaml"


def alias_bomb(levels: int = 10) -> str:
    """Return a YAML list that expands to 9 ** levels values."""
    text = "&a0 [x,x,x,x,x,x,x,x,x]"
    for level in range(1, levels):
        text = f"&a{level} [{text}{f',*a{level - 1}' * 8}]"
    return text


CASES = [
    Case("guardrails, aliases", _GUARDRAILS, "expanded aliases", f"version: {alias_bomb()}"),
    Case("configuration, aliases", _CONFIG, "expanded aliases", f"router:\n  drafts: {alias_bomb()}"),
    Case("scenario, aliases", _QUESTION, "expanded aliases", f"sweep:\n  verifiers: {alias_bomb()}"),
    Case("keys, aliases", _KEYS, "expanded aliases", f"pk-live-1234: {alias_bomb()}"),
    Case("configuration, depth", _CONFIG, "levels deep", "router: ", "[", _MB),
    Case("configuration, values", _CONFIG, "100,000 values", "router: [", "1,", 500_000),
    Case("configuration, 870 MB", _CONFIG, "bytes", "router:\n", "# comment\n", 87 * _MB),
    Case("guardrails, 870 MB", _GUARDRAILS, "bytes", "version: 1\n", "# comment\n", 87 * _MB),
    Case("keys, 40 MB", _KEYS, "bytes", "", "# comment\n", 4 * _MB),
    Case("keys, 500,000 keys", _KEYS, "items", "", "pk-live-%d: acme\n", 500_000),
    Case("prompts, a JSON line of 870 MB", _EVAL, "a record of at most", '{"prompt": "', "a", 870 * _MB, ".jsonl"),
    Case("prompts, a JSON list of 40 MB", _EVAL, "a record of at most", '{"turns": [', '"a",', 10 * _MB, ".jsonl"),
    Case("prompts, a text line of 40 MB", _EVAL, "a record of at most", "", "a", 40 * _MB, ".txt"),
    Case("prompts, an open quote in CSV", _EVAL, "a record of at most", 'prompt\n"', "Why?\n", 8 * _MB, ".csv"),
    Case("prompts, JSON depth", _EVAL, "nested too deeply", "", "[", _MB, ".jsonl"),
    Case("prompts, 870 MB of short ones", _EVAL, "--limit", "", '{"turns": ["Why tide turn?"]}\n', 29 * _MB, ".jsonl"),
    Case("prompts, 200 MB of long ones", _EVAL, "--limit", "", f'{{"prompt": "{"a" * 9985}"}}\n', 20_000, ".jsonl"),
    Case("trace, 870 MB", _TRACE, "max_trace_bytes", "", "10,900,40\n", 87 * _MB, ".csv"),
    Case("trace, a line of 40 MB", _TRACE, "a record of at most", "0,900,40,", "a", 40 * _MB, ".csv"),
    Case("trace, duration", _TRACE, "366 days", "0,900,40\n1741082400,900,40\n", suffix=".csv"),
]


def write_repeated(path: Path, head: str, unit: str, count: int) -> None:
    with path.open("w", encoding="utf-8") as file:
        file.write(head)
        file.writelines(_blocks(unit, count))


def _blocks(unit: str, count: int) -> Iterator[str]:
    if "%d" in unit:
        yield from (unit % index for index in range(count))
    elif unit:
        per_block = max(1, _BLOCK_CHARS // len(unit))
        yield from (unit * min(per_block, count - done) for done in range(0, count, per_block))


def refusal_seconds(case: Case, folder: Path) -> float | None:
    """Time the whole command, with its start-up. Returns None unless it exits with the expected error."""
    path = folder / f"input{case.suffix}"
    write_repeated(path, case.head, case.unit, case.count)
    arguments = [argument.replace("{}", str(path)) for argument in case.command]
    unused = socket.socket()  # a command that fails to refuse its input must not reach a real cluster
    unused.bind(("127.0.0.1", 0))
    environment = {
        "PACELINE_ADDRESS": f"127.0.0.1:{unused.getsockname()[1]}",
        "OPENBLAS_NUM_THREADS": "1",  # each thread would reserve address space
    }
    started = time.perf_counter()
    try:
        done = subprocess.run(
            [sys.executable, "-m", "paceline.cli.main", *arguments],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
            env=os.environ | environment,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (MEMORY_CAP_BYTES, MEMORY_CAP_BYTES)),
        )
        seconds = time.perf_counter() - started
    except subprocess.TimeoutExpired:
        return None
    finally:
        unused.close()
        path.unlink()
    if done.returncode != 2 or case.message not in done.stderr:
        print(f"{case.name}: exit status {done.returncode}, {done.stderr[-300:]!r}", file=sys.stderr)
        return None
    return seconds

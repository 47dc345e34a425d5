"""What the comparison needs of another engine."""

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from bench.lib.tether import tethered
from bench.lib.usage import usage

RESPONSE_TIMEOUT_S = 3600.0
_LOG_LINES = 12


@dataclass(frozen=True, slots=True)
class Completion:
    """One greedy completion of an uncached prompt, timed inside the engine."""

    tokens: list[int]
    prefill_s: float
    decode_s: float

    @property
    def rate(self) -> float:
        """Tokens per second after the first token, which the prefill yields."""
        return (len(self.tokens) - 1) / self.decode_s

    @property
    def total_s(self) -> float:
        return self.prefill_s + self.decode_s


@dataclass(frozen=True, slots=True)
class PrefillTime:
    seconds: float
    stopped: str = ""
    """When it was stopped, if it was. ``seconds`` is then a lower bound."""


class Engine(Protocol):
    async def complete(self, prompt: Sequence[int], max_tokens: int) -> Completion: ...

    async def prefill(self, prompt: Sequence[int], limit_s: float) -> PrefillTime:
        """Stop once the prefill is known to take longer than ``limit_s``. The engine is unusable after that."""


@dataclass(frozen=True, slots=True)
class Setting:
    name: str
    start: Callable[[], AbstractAsyncContextManager[Engine]]


@dataclass(frozen=True, slots=True)
class Peer:
    description: str
    plain: Sequence[Setting]
    """The first is the engine's default."""


@dataclass(frozen=True, slots=True)
class Job:
    """What every engine runs in a case."""

    model: str
    bits: int
    threads: int
    context_tokens: int


@asynccontextmanager
async def peer_process(
    command: Sequence[str], *, logs_to_stdout: bool = False
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a command during the block. An exception gets the end of its standard error as a note."""
    # OpenMP settings made for Paceline must not change how the peer's threads wait.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("OMP_", "GOMP_"))}
    pipe = asyncio.subprocess.PIPE
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        stdout = log if logs_to_stdout else pipe  # an unread pipe would fill up and block it
        process = await asyncio.create_subprocess_exec(
            *tethered(command), stdin=pipe, stdout=stdout, stderr=log, env=environment
        )
        try:
            with suppress(OSError):  # If memory runs out, lose this setting rather than the cluster.
                await asyncio.to_thread(Path(f"/proc/{process.pid}/oom_score_adj").write_text, "1000")
            yield process
            _warn_if_disturbed(process.pid)
        except Exception as error:
            log.seek(0)
            error.add_note("".join(log.readlines()[-_LOG_LINES:]))
            raise
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


def _warn_if_disturbed(pid: int) -> None:
    """A peer's threads may spin at barriers, so a busy machine slows it many times more than it slows Paceline."""
    spent = usage([pid]).spent
    if spent.is_disturbed:
        times = f"waited {spent.waited_ms / 1e3:.1f} s for a CPU and ran {spent.cpu_ms / 1e3:.1f} s"
        print(f"    WARNING: the peer {times}; rerun on an idle machine")

"""Starts the engine's process, and is the verifier's end of the sockets to it."""

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from paceline.common.config.verifier import VerifierConfig
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.runtime.programs.scratch import Scratch
from paceline.common.types.errors import Unavailable
from paceline.engine.round_engine import BatchResult, BatchUpdate, EngineFailed
from paceline.verifier.delegating.process.block_cache import RemoteBlockCache
from paceline.verifier.delegating.process.channel import (
    Channel,
    EngineDescription,
    Loading,
    SentResult,
    Sockets,
    encode_frame,
    read_frame,
)
from paceline.verifier.delegating.process.images import RemoteImages
from paceline.verifier.executor import STEP_TIMEOUT_S
from paceline.vllm_adapter import environment

MODULE = "paceline.verifier.delegating.process"
STOP_GRACE_S = 10.0
READ_BUFFER_BYTES = 1 << 20  # with twice as many unread, the engine has to wait
STDERR = 2  # standard output carries the verifier's ready line


class StepStream:
    """Used on the event loop. Unsent updates are bounded by the time that a step may take."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def send(self, update: BatchUpdate) -> None:
        if not self._writer.is_closing():  # ``receive`` reports that
            self._writer.write(encode_frame(update))

    async def receive(self) -> BatchResult:
        try:
            result, sent_at_s = await read_frame(self._reader, SentResult)
        except asyncio.IncompleteReadError, ConnectionError:
            raise EngineFailed("the engine's process has ended") from None
        if result.tree_lead_s:  # the result was late by this much, and a tree needs about as long to the engine
            result.tree_lead_s += 2 * (time.monotonic() - sent_at_s)
        return result

    def close(self) -> None:
        self._writer.close()


class RemoteEngine:
    """``reap`` waits for the engine to end, once its sockets are shut."""

    def __init__(
        self,
        sockets: Sockets,
        description: EngineDescription,
        reap: Callable[[], object],
        call_timeout_s: float = STEP_TIMEOUT_S,
    ) -> None:
        self.description = description
        self.info = description.info
        self.max_draft_tokens = description.max_draft_tokens
        layout = None if description.blocks is None else description.blocks.layout
        self.block_cache = None if layout is None else RemoteBlockCache(layout, sockets, call_timeout_s)
        self.images = RemoteImages(sockets, call_timeout_s)
        self._sockets = sockets
        self._reap = reap

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return self.description.cost_curve

    async def connect(self) -> StepStream:
        streams = await asyncio.open_unix_connection(sock=self._sockets.steps.dup(), limit=READ_BUFFER_BYTES)
        return StepStream(*streams)

    def close(self) -> None:
        """End the engine and its workers. It blocks until they have freed their devices."""
        self._sockets.shut_down()
        self._reap()
        self._sockets.close()


def wait_until_loaded(sockets: Sockets, progress: Progress) -> EngineDescription:
    """Raises Unavailable with the engine's reason if it refuses to start, and ConnectionError if it ends."""
    channel = Channel(sockets.steps)
    while (message := channel.receive(Loading)).description is None:
        if message.error:
            raise Unavailable(message.error)
        progress(message.progress)
    return message.description


def start_engine(config: VerifierConfig, progress: Progress) -> RemoteEngine:
    """Load the model in a new process. Raises Unavailable once a process that could not has ended."""
    ours, theirs = Sockets.pair()
    descriptors = [end.fileno() for end in theirs]
    scratch = Scratch()
    process = subprocess.Popen(  # noqa: S603
        module_command(MODULE, *map(str, descriptors)),
        stdin=subprocess.DEVNULL,
        stdout=STDERR,
        pass_fds=descriptors,
        env=environment.for_engine(os.environ) | environment.compile_cache() | {"TMPDIR": scratch.folder},
        start_new_session=True,  # Ctrl-C drains the verifier, which needs the engine and its workers until then
    )
    scratch.adopt_group(process.pid)  # a loading or frozen engine does not notice that its sockets have closed
    theirs.close()
    try:
        Channel(ours.steps).send(config.model_dump_json())
        return RemoteEngine(ours, wait_until_loaded(ours, progress), partial(_reap, process, scratch))
    except BaseException as error:
        ours.close()
        _reap(process, scratch)
        if isinstance(error, ConnectionError):
            raise Unavailable(f"vLLM's process {_describe_exit(process.returncode)} while loading the model") from None
        raise


def _reap(process: subprocess.Popen[bytes], scratch: Scratch) -> None:
    process.send_signal(signal.SIGCONT)  # a stopped engine would use up the grace period
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_GRACE_S)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)  # workers that hang, or whose engine was killed
    process.wait()
    scratch.close()


def _describe_exit(code: int) -> str:
    if code == -signal.SIGKILL:
        return "was killed, perhaps for lack of host memory,"
    return f"ended with signal {-code}" if code < 0 else f"failed with the error above and exit code {code}"

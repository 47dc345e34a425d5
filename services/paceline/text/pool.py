"""A process pool that keeps long tokenization jobs off the router's event loop.

Tokenizers, templates and JSON parsing hold the GIL, so a thread would still stall the process. A subprocess can also be
killed on timeout.
"""

import asyncio
import json
import multiprocessing
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import lru_cache, partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.runtime.threads.shares import FairExecutor
from paceline.common.types.draft_tree import TOKEN_BYTES
from paceline.common.types.errors import DeadlineExceeded, InvalidRequest, Preformatted, Unavailable, Unsupported
from paceline.common.types.images import MAX_FILE_PIXELS, Pixels, SourceImage
from paceline.common.types.packed_tokens import token_view, with_packed
from paceline.text.codec import TextCodec
from paceline.text.encoding import EncodedTexts, RequestTexts, encode

PROCESSES_PER_TENANT = 2
MAX_JOBS = 256  # queued or running
JOB_TIMEOUT_S = 30.0
MAX_CODECS = 8  # per process; a process that has loaded more is replaced
SMALL_IMAGE_PIXELS = 2048 * 2048  # larger images share MAX_FILE_PIXELS, since decoders take about 8 bytes for each
MAX_NEWS = 64  # jobs whose new tokens wait for an idle process
MAX_NEWS_BYTES = 1 << 20  # of one job
INLINE_CHARACTERS = 4096  # 1 to 5 ms of encoding, which is less than a round
INLINE_CACHE_SIZE = 16  # cached results of inline encoding


class DecodedImage(NamedTuple):
    pixels: Pixels
    digest: bytes
    width: int  # before any scaling
    height: int


class TextPool:
    """Starts worker processes on demand, and replaces those that die or time out.

    Args:
        timeout_s: The time limit of one job, counted from when a process takes it.
        clock: Returns seconds. Cached results expire every second, because templates can render the date.
    """

    def __init__(self, *, timeout_s: float = JOB_TIMEOUT_S, clock: Callable[[], float] = time.time) -> None:
        self._timeout_s = timeout_s
        self._clock = clock
        self._closed = False
        # Each thread waits on one process.
        self._threads = FairExecutor(
            "tokenization", max_jobs=MAX_JOBS, threads_per_tenant=PROCESSES_PER_TENANT, max_weight=MAX_FILE_PIXELS
        )
        self._processes: list[_Process] = []
        self._idle: list[_Process] = []
        self._jobs: dict[object, _Job] = {}
        self._encode = lru_cache(INLINE_CACHE_SIZE)(_encode_at_second)  # a request's choices encode the same texts

    async def encode(
        self, codec: TextCodec, texts: RequestTexts, context_length: int, tenant: str = "", *, inline: bool = True
    ) -> EncodedTexts:
        """Run ``encoding.encode``, ``inline`` for short texts. A tenant's concurrent identical calls share one job.

        Raises:
            Overloaded: The tenant has used its share of the queue.
            DeadlineExceeded: The job timed out.
            Unavailable: The pool is closed or the worker process failed.
        """
        if inline and texts.characters <= INLINE_CHARACTERS:
            return self._encode(int(self._clock()), codec, texts, context_length)
        lengths, tokens = await self._encode_in_process(codec, texts, context_length, tenant)
        bounds = pairwise(accumulate(lengths, initial=0))
        prompt, *others = (tokens[start:end] for start, end in bounds)
        *words, prediction, rewritten, image_starts = map(tuple, others)
        return EncodedTexts(with_packed(prompt), tuple(words), prediction, rewritten, image_starts)

    async def tokenize(self, codec: TextCodec, texts: RequestTexts, max_tokens: int, tenant: str) -> Sequence[int]:
        """Return all tokens of ``encode`` in one buffer, because there may be too many to make an object of each."""
        tokens = (await self._encode_in_process(codec, texts, max_tokens, tenant))[1]
        return tokens[: len(tokens) - len(texts.images)]

    async def json_within_limit(self, content: bytes, max_values: int, tenant: str = "") -> bool:
        """Return whether a JSON body has at most ``max_values`` values. Raises InvalidRequest for invalid JSON."""
        fits, _ = await self._run_shared(
            tenant, object(), lambda process: process.call("json_within_limit", max_values, payloads=(content,))
        )
        return bool(fits)

    async def separate_media(self, content: bytearray, max_bytes: int, tenant: str = "") -> list[memoryview]:
        """See ``media.separate_media``. Nothing is copied, since that alone would stall the event loop."""
        lengths, payload = await self._run_shared(
            tenant, object(), lambda process: process.call("separate_media", max_bytes, payloads=(content,))
        )
        return [memoryview(payload)[start:end] for start, end in pairwise(accumulate(lengths, initial=0))]

    async def decode_image(self, image: SourceImage, max_pixels: int, tenant: str) -> DecodedImage:
        """See ``images.decoding``. Also raises as ``encode`` does."""

        def decode(room_pixels: int, process: _Process) -> Any:
            return process.call("decode_image", max_pixels, room_pixels, image.is_base64, payloads=(image.data,))

        result, rgb = await self._run_shared(tenant, object(), partial(decode, SMALL_IMAGE_PIXELS))
        if isinstance(result, int):  # only the decoder knows for certain how many pixels a file has
            result, rgb = await self._run_shared(tenant, object(), partial(decode, result), weight=result)
        width, height, digest, file_size = result
        return DecodedImage(Pixels(width, height, rgb), bytes.fromhex(digest), *file_size)

    async def _encode_in_process(
        self, codec: TextCodec, texts: RequestTexts, context_length: int, tenant: str
    ) -> tuple[list[int], Sequence[int]]:
        work = partial(self._encode_on, codec, texts, context_length)
        lengths, payload = await self._run_shared(tenant, (codec, texts, context_length), work)
        return lengths, token_view(payload)[: sum(lengths)]

    def _encode_on(self, codec: TextCodec, texts: RequestTexts, context_length: int, process: _Process) -> Any:
        """Called on an executor thread."""
        result, payload = process.encode(codec, texts, context_length)
        news = payload[TOKEN_BYTES * sum(result[1]) :] if payload else b""
        if 0 < len(news) <= MAX_NEWS_BYTES:
            for other in tuple(self._processes):
                if other is not process:
                    other.news.append(news)
        return result, payload

    async def _run_shared(self, tenant: str, key: object, work: Callable[[_Process], Any], weight: int = 0) -> Any:
        if (job := self._jobs.get((tenant, key))) is None:
            future = self._threads.submit(tenant, partial(self._run, work), weight)
            job = self._jobs[tenant, key] = _Job(asyncio.wrap_future(future))
        job.num_waiters += 1
        try:
            return await asyncio.shield(job.future)  # one waiter's cancellation must not affect the others
        finally:
            job.num_waiters -= 1
            if not job.num_waiters:
                del self._jobs[tenant, key]
                job.future.cancel()  # drops the job if it is still queued

    def _run(self, work: Callable[[_Process], Any]) -> Any:
        """Run a job on a worker process. Called on an executor thread."""
        try:
            process = self._acquire()
        except OSError as error:
            raise Unavailable(f"no process could be started for tokenization ({error})") from error
        timer = threading.Timer(self._timeout_s, process.interrupt)
        timer.start()
        completed = False
        try:
            result, payload = work(process)
            completed = True
        except (EOFError, OSError) as error:
            if process.interrupted:
                raise DeadlineExceeded(f"text processing did not finish within {self._timeout_s:g} s") from error
            raise Unavailable("the tokenizer process exited unexpectedly") from error
        finally:
            timer.cancel()
            if completed and not process.full and not process.interrupted:
                self._idle.append(process)
            else:
                self._discard(process)
        return _unwrap(*result), payload

    def _acquire(self) -> _Process:
        while self._idle:
            process = self._idle.pop()
            if process.alive:
                return process
            self._discard(process)
        process = _Process()
        self._processes.append(process)
        if self._closed:  # closed while the process was starting
            process.interrupt()
        return process

    def _discard(self, process: _Process) -> None:
        self._processes.remove(process)
        process.terminate()

    def close(self) -> None:
        self._closed = True
        self._threads.close()
        for process in tuple(self._processes):
            process.interrupt()
        while self._idle:
            self._discard(self._idle.pop())


@dataclass(slots=True)
class _Job:
    """A pending job, shared by all concurrent callers with the same key."""

    future: asyncio.Future[Any]
    num_waiters: int = 0


class _Process:
    """A ``paceline.text.worker`` subprocess. Calls block, and raise EOFError or OSError if it has exited."""

    def __init__(self) -> None:
        self._connection, child_end = multiprocessing.Pipe()
        with child_end:
            command = module_command("paceline.text.worker", str(child_end.fileno()))
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[child_end.fileno()])  # noqa: S603
        self._codecs: list[TextCodec] = []
        self.interrupted = False
        self.news: deque[bytes] = deque(maxlen=MAX_NEWS)  # for its token cache; any thread may append

    @property
    def alive(self) -> bool:
        return self._process.poll() is None

    @property
    def full(self) -> bool:
        return len(self._codecs) > MAX_CODECS

    def encode(self, codec: TextCodec, texts: RequestTexts, context_length: int) -> Any:
        if codec not in self._codecs:
            self._codecs.append(codec)
            self.call("load_codec", len(self._codecs) - 1, list(codec.files), payloads=tuple(codec.files.values()))
        news = b"".join([self.news.popleft() for _ in range(len(self.news))])
        return self.call("encode", self._codecs.index(codec), texts, context_length, payloads=(news,))

    def call(self, job: str, *arguments: object, payloads: tuple[bytes | bytearray | memoryview, ...] = ()) -> Any:
        for part in (json.dumps([job, arguments], default=_fields).encode(), *payloads):
            self._connection.send_bytes(part)
        return json.loads(self._connection.recv_bytes()), self._connection.recv_bytes()

    def interrupt(self) -> None:
        """Kill the process from another thread, which unblocks any pending call."""
        self.interrupted = True
        self._process.kill()

    def terminate(self) -> None:
        self._process.kill()
        self._process.wait()
        self._connection.close()


def _fields(value: Any) -> dict[str, Any]:
    """Like ``asdict``, without its slow deep copy."""
    return {field.name: getattr(value, field.name) for field in fields(value)}


def _encode_at_second(_second: int, codec: TextCodec, texts: RequestTexts, context_length: int) -> EncodedTexts:
    return encode(codec, texts, context_length)


def _unwrap(ok: bool, result: Any) -> Any:
    if ok:
        return result
    unsupported, field, expected, shown, problem, hint, code = result
    got = None if shown is None else Preformatted(shown)
    if unsupported:
        raise Unsupported(field, got=got, problem=problem, hint=hint)
    raise InvalidRequest(field, expected=expected, got=got, problem=problem, hint=hint, code=code)

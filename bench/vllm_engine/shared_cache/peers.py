"""Other readers of a store, without an engine: a plain loop in one thread, and LMCache's native clients.

The loop reads each block once into memory that exists, and takes its checksum. LMCache takes none. It runs with its
default threads and with fewer, which suit few cores better, and its best timing counts.
"""

import importlib.machinery
import importlib.util
import mmap
import os
import select
import socket
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch  # noqa: F401  # LMCache's clients link to it
from paceline.engine.loader import cache_folder, subprocesses
from xxhash import xxh3_64_intdigest

from bench.lib.progress import log_elapsed

LMCACHE = "0.5.7.post1"
LOOP, PEER = "a plain loop", "LMCache"
TIMEOUT_S = 60.0

Readers = dict[str, list[Callable[[], None]]]  # by name, with a function for each of its configurations


class Blocks:
    """The memory of one prompt's blocks, which every reader fills."""

    def __init__(self, count: int, block_bytes: int) -> None:
        self.num_bytes = count * block_bytes
        memory = memoryview(mmap.mmap(-1, self.num_bytes))
        self._views = [memory[start : start + block_bytes] for start in range(0, self.num_bytes, block_bytes)]
        self._keys = [f"peer@00000000@0@{index:064x}" for index in range(count)]  # in LMCache's form
        for view in self._views:
            view[:] = b"\1" * block_bytes

    @contextmanager
    def in_redis(self, port: int) -> Iterator[Readers]:
        with ExitStack() as stack:
            new_client = partial(_lmcache("lmcache_redis").LMCacheRedisClient, "127.0.0.1", port)
            clients = [stack.enter_context(closing(new_client(threads, "", ""))) for threads in (1, 2, 8)]
            self._run(clients[0], "set")
            link = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            yield {LOOP: [partial(self._receive, link)], PEER: [partial(self._run, one, "get") for one in clients]}

    @contextmanager
    def in_folder(self, folder: Path, *, is_disk: bool) -> Iterator[Readers]:
        readers: Readers = {}
        with ExitStack() as stack:
            new_client = partial(_lmcache("lmcache_fs").LMCacheFSClient, str(folder), 4, "")
            with closing(new_client(False, 0, 0, 0)) as writer:
                self._run(writer, "set")
            os.sync()
            for is_direct in (False, True) if is_disk else (False,):
                way = "with direct I/O" if is_direct else "in the page cache"
                clients = [stack.enter_context(closing(new_client(is_direct, 0, count, 0))) for count in (2, 256)]
                readers[f"{LOOP} {way}"] = [partial(self._read, sorted(folder.iterdir()), is_direct * os.O_DIRECT)]
                readers[f"{PEER} {way}"] = [partial(self._run, client, "get") for client in clients]
            yield readers

    def _receive(self, link: socket.socket) -> None:
        for key, view in zip(self._keys, self._views, strict=True):
            link.sendall(f"GET {key}\r\n".encode())
            frame: list[bytearray | memoryview] = [bytearray(len(f"${len(view)}\r\n")), view, bytearray(2)]
            received, *_ = link.recvmsg_into(frame, 0, socket.MSG_WAITALL)
            assert received == sum(map(len, frame))
            xxh3_64_intdigest(view)

    def _read(self, paths: list[Path], flags: int) -> None:
        for path, view in zip(paths, self._views, strict=True):
            with open(os.open(path, os.O_RDONLY | flags), "rb", buffering=0) as file:
                num_read = file.readinto(view)
            assert num_read == len(view)
            xxh3_64_intdigest(view)

    def _run(self, client: Any, operation: str) -> None:
        getattr(client, f"submit_batch_{operation}")(self._keys, self._views)
        select.select([client.event_fd()], [], [], TIMEOUT_S)
        [(_, is_done, error, found)] = client.drain_completions()
        if not (is_done and all(found or ())):
            raise RuntimeError(f"LMCache failed to {operation} its blocks: {error}")


@cache
def _lmcache(name: str) -> Any:
    """Load one of its extensions alone, since the package pins a protobuf that conflicts with ours."""
    target = cache_folder.cache_root().absolute() / "bench" / f"lmcache-{LMCACHE}-{sysconfig.get_python_version()}"
    folder = cache_folder.ensure_built(target, _install, log_elapsed)
    spec = importlib.machinery.PathFinder.find_spec(name, [str(folder)])
    assert spec is not None, name
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _install(staging: Path) -> Path:
    command = [sys.executable, "-m", "pip", "install", "--no-deps", f"--target={staging}", f"lmcache=={LMCACHE}"]
    subprocesses.run_tool(command, "cannot install LMCache")
    return staging / "lmcache"

"""Runs the vision tower for the sessions that wait for it, in the engine's thread and between that thread's steps."""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial

from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.runtime.threads.shares import FairSemaphore
from paceline.engine.vision.images import NativeImages, StoredImage
from paceline.verifier.native.schedule import MAX_ITL_SLOWDOWN
from paceline.verifier.native.verifier import ImageWait, NativeVerifier

log = logging.getLogger(__name__)

MAX_TURN_S = 0.25  # a step with a long prefill would otherwise earn the tower seconds


class ImageEncoder:
    """Encodes one image at a time, with tenants taking turns. ``wake`` is called when a session may run again."""

    def __init__(
        self, verifier: NativeVerifier, images: NativeImages, thread: ComputeThread, wake: Callable[[], None]
    ) -> None:
        self._verifier = verifier
        self._images = images
        self._thread = thread
        self._wake = wake
        self._tower = FairSemaphore()
        self._tasks: set[asyncio.Task[None]] = set()  # one for each waiting session
        self._turn_ends_s = 0.0

    def start_new(self) -> None:
        for wait in self._verifier.take_image_waits():
            images = [self._images[span.digest] for span in wait.images]
            task = asyncio.create_task(self._serve(wait, images))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _serve(self, wait: ImageWait, images: list[StoredImage]) -> None:
        started_s = time.monotonic()
        try:
            for image in images:
                if image.embeddings is None:
                    await self._encode(wait, image)
        except Exception:  # the session's step tries again, and fails alone
            log.exception("session %s: failed to encode an image", wait.session.session_id)
        self._verifier.end_image_wait(wait.session, time.monotonic() - started_s)
        self._wake()

    async def _encode(self, wait: ImageWait, image: StoredImage) -> None:
        async with self._tower.turn(wait.session.ledger.opening.tenant):
            if image.embeddings is None and wait.session.is_open:
                inputs = await asyncio.to_thread(self._images.preprocess, image)
                await self._thread.run(partial(self._images.encode, image, inputs, self._pause))

    def _pause(self) -> None:
        """Give the tower the share of the thread that a prefill gets."""
        started_s = time.monotonic()
        if started_s >= self._turn_ends_s:
            self._thread.run_queued()
            now = time.monotonic()
            self._turn_ends_s = now + min((MAX_ITL_SLOWDOWN - 1) * (now - started_s), MAX_TURN_S)

"""``EngineImages`` in the engine's process. The processed tensors stay there, so they never delay a step's update."""

import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from paceline.engine.interface import AddedImage, EngineImages
from paceline.types.errors import InvalidRequest, Unavailable, reason_of
from paceline.types.images import Pixels
from paceline.verifier.delegating.process.channel import Channel


class _Call(NamedTuple):
    digests: Sequence[bytes]
    pixels: Pixels | None = None  # of the one image to add; otherwise all are removed


class _Reply(NamedTuple):
    added: AddedImage | None = None
    refusal: str = ""


class RemoteImages:
    """Only one thread may use it at a time."""

    def __init__(self, end: socket.socket) -> None:
        self._channel = Channel(end)

    def add(self, digest: bytes, pixels: Pixels) -> AddedImage:
        added, refusal = self._call(_Call([digest], pixels))
        if added is None:
            raise InvalidRequest("image", problem=refusal)
        return added

    def remove(self, digests: Sequence[bytes]) -> None:
        self._call(_Call(digests))

    def _call(self, call: _Call) -> _Reply:
        try:
            self._channel.send(call)
            return self._channel.receive(_Reply)
        except OSError as error:
            raise Unavailable("the engine's process has ended") from error


def serve_images(images: EngineImages, end: socket.socket) -> None:
    """Answer a ``RemoteImages`` in a new thread."""

    def serve(channel: Channel) -> None:
        with suppress(OSError):  # the verifier has ended
            while True:
                channel.send(_answer(images, channel.receive(_Call)))

    threading.Thread(target=serve, args=(Channel(end),), name="images", daemon=True).start()


def _answer(images: EngineImages, call: _Call) -> _Reply:
    if call.pixels is None:
        images.remove(call.digests)
        return _Reply()
    try:
        return _Reply(images.add(call.digests[0], call.pixels))
    except Exception as error:  # noqa: BLE001  # a processor can raise anything, and it concerns only this image
        return _Reply(refusal=f"the model's processor refused it: {reason_of(error)}")

"""``EngineImages`` in the engine's process. The processed tensors stay there, so they never delay a step's update."""

import logging
from collections.abc import Sequence
from typing import NamedTuple

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.images import Pixels
from paceline.engine.interface import AddedImage, EngineImages
from paceline.verifier.delegating.process.calls import Caller, CallFailed, Reply, serve_calls
from paceline.verifier.delegating.process.channel import Sockets

log = logging.getLogger(__name__)


class _Call(NamedTuple):
    digests: Sequence[bytes]
    pixels: Pixels | None = None  # of the one image to add; otherwise all are removed


class RemoteImages:
    """Its methods raise Unavailable if the engine has ended."""

    def __init__(self, sockets: Sockets, timeout_s: float) -> None:
        self._caller = Caller(sockets.images, sockets, Reply[list[AddedImage]], timeout_s)

    def add(self, digest: bytes, pixels: Pixels) -> AddedImage:
        try:
            return self._caller.call(_Call([digest], pixels))[0]
        except CallFailed as error:
            raise InvalidRequest("image", problem=f"the model's processor refused it: {error}") from None

    def remove(self, digests: Sequence[bytes]) -> None:
        try:
            self._caller.call(_Call(digests))
        except CallFailed as error:  # not the fault of the upload that evicts them
            log.warning("the engine failed to free %d images: %s", len(digests), error)


def serve_images(images: EngineImages, sockets: Sockets) -> None:
    """Answer a ``RemoteImages`` in a new thread."""

    def answer(call: _Call) -> list[AddedImage]:
        if call.pixels is not None:
            return [images.add(call.digests[0], call.pixels)]
        images.remove(call.digests)
        return []

    serve_calls("images", sockets.images, sockets, _Call, answer)

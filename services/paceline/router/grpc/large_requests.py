"""Lets a request exceed the usual size by its images alone. Parsing that much of other fields could take gigabytes."""

from typing import Any, NamedTuple

import grpc

from paceline.common.runtime.rpc.server import MAX_MESSAGE_BYTES
from paceline.router.chat.media import MAX_SOURCE_IMAGES
from paceline.v1 import generation_pb2 as generation

MAX_REQUEST_BYTES = 32 << 20
_IMAGE_TAG = generation.GenerateRequest.IMAGES_FIELD_NUMBER << 3 | 2  # 2 is the wire type of bytes
_MAX_FIELDS = MAX_SOURCE_IMAGES + 64
_MAX_VARINT_BYTES = 10


class TooLarge(NamedTuple):
    """Stands for a request that was not parsed."""

    num_bytes: int


class LargeRequestGuard(grpc.aio.ServerInterceptor):
    """Only a ``Generate`` call may be large. Any other that is cannot be decoded."""

    async def intercept_service(self, continuation: Any, details: grpc.HandlerCallDetails) -> Any:
        handler = await continuation(details)
        if handler is None:
            return None
        decode, takes_images = handler.request_deserializer, str(details.method).endswith("/Generate")

        def guarded(data: bytes) -> Any:
            if len(data) <= MAX_MESSAGE_BYTES or (takes_images and _other_bytes(data) <= MAX_MESSAGE_BYTES):
                return decode(data)
            return TooLarge(len(data)) if takes_images else decode(b"\xff")

        return handler._replace(request_deserializer=guarded)


def _other_bytes(data: bytes) -> int:
    """Count the bytes outside the images. Whatever cannot be walked counts."""
    offset = image_bytes = 0
    for _ in range(_MAX_FIELDS):
        tag, offset = _varint(data, offset)
        value, offset = _varint(data, offset)
        if tag & 7 not in (0, 2) or offset >= len(data):  # a request has only numbers and length-delimited fields
            break
        if tag & 7 == 2:
            offset += value
            image_bytes += value if tag == _IMAGE_TAG and offset <= len(data) else 0
    return len(data) - image_bytes


def _varint(data: bytes, offset: int) -> tuple[int, int]:
    value = 0
    for count, byte in enumerate(data[offset : offset + _MAX_VARINT_BYTES]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, offset + count + 1
    return 0, len(data)

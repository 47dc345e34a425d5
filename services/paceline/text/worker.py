"""``python -m paceline.text.worker FD``: the ``TextPool`` subprocess, which runs jobs one at a time.

A job is a JSON message followed by any binary payloads. So is the response, which has one payload: a request
body, pixels, or token ids, as there can be too many for the router to parse as JSON.
"""

import hashlib
import json
import os
import sys
from array import array
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any

from paceline.common.runtime.machine.heap import release_free_memory
from paceline.common.runtime.programs.process import follow_parent
from paceline.common.runtime.strict_json import parse_json
from paceline.common.types.errors import InvalidRequest, Unsupported, quoted
from paceline.common.types.images import ImageTokens
from paceline.common.types.requests import Content, MessageBody, PromptOptions, Toolbox, ToolCall, ToolResult
from paceline.text.codec import TextCodec
from paceline.text.encoding import RequestTexts, encode_with_raw_prompt
from paceline.text.media import separate_media
from paceline.text.prefill import ReasoningPrefill
from paceline.text.reasoning import ReasoningMarkers
from paceline.text.token_cache import TokenCache

NICENESS = 5  # decoding rounds take priority
CONTAINER_VALUES = 8


class Jobs:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._codecs: dict[int, TextCodec] = {}
        self._cache = TokenCache()
        self.payload = b""  # of the next response

    def load_codec(self, codec_id: int, names: Sequence[str]) -> None:
        self._codecs[codec_id] = TextCodec({name: self._connection.recv_bytes() for name in names})

    def encode(self, codec_id: int, texts: Mapping[str, Any], context_length: int) -> list[int]:
        """Return the lengths of the parts of ``EncodedTexts``, and of each word. Their tokens are the payload.

        It takes the news of other processes' token caches, and its own follow the tokens.
        """
        self._cache.add_news(self._connection.recv_bytes())
        messages = texts["messages"] and tuple((role, _content(content)) for role, content in texts["messages"])
        tools = texts["tools"] and Toolbox(**texts["tools"])
        prefill = texts["reasoning_prefill"]
        prefill = prefill and ReasoningPrefill(**{**prefill, "markers": ReasoningMarkers(**prefill["markers"])})
        restored = {"messages": messages, "words": tuple(texts["words"]), "tools": tools, "reasoning_prefill": prefill}
        restored["images"] = tuple((marker, ImageTokens(*image)) for marker, image in texts["images"])
        request_texts = RequestTexts(**{**texts, **restored, "options": PromptOptions(**texts["options"])})
        try:
            prompt, encoded = encode_with_raw_prompt(self._codecs[codec_id], request_texts, context_length, self._cache)
        finally:
            news = self._cache.take_news()
        parts = (prompt, *encoded.words, encoded.prediction, encoded.rewritten_prompt, encoded.image_starts)
        self.payload = b"".join([*(array("I", part) for part in parts), news])
        return list(map(len, parts))

    def json_within_limit(self, max_values: int) -> bool:
        """Return whether the JSON payload has at most ``max_values`` values. Containers count extra."""
        stack = [parse_json(self._connection.recv_bytes(), "body")]
        count = 0
        while stack and count <= max_values:
            value = stack.pop()
            count += 1
            if isinstance(value, dict | list):
                count += CONTAINER_VALUES
                stack += value.values() if isinstance(value, dict) else value
        return count <= max_values

    def separate_media(self, max_bytes: int) -> list[int]:
        """Return the lengths of ``media.separate_media``'s parts, which are the response's payload."""
        parts = separate_media(self._connection.recv_bytes(), max_bytes)
        self.payload = b"".join(parts)
        return list(map(len, parts))

    def decode_image(
        self, max_pixels: int, room_pixels: int, is_base64: bool
    ) -> tuple[int, int, str, tuple[int, int]] | int:
        """Return the width, height and digest of the pixels in the response's payload, and the file's own size.

        If its ``budgeted_pixels`` exceed ``room_pixels``, return only those.
        """
        from paceline.text.images import decoding, limits  # noqa: PLC0415  # most processes never need Pillow

        with decoding.open_image(self._connection.recv_bytes(), is_base64=is_base64) as image:
            if (num_pixels := decoding.budgeted_pixels(image)) > room_pixels:
                return num_pixels
            with limits.bounded_memory(num_pixels):
                pixels, file_size = decoding.render(image, max_pixels)
        self.payload = pixels.rgb
        digest = hashlib.sha256(f"{pixels.width} {pixels.height} ".encode() + pixels.rgb)
        return pixels.width, pixels.height, digest.hexdigest(), file_size


def _content(value: Any) -> Content:
    if isinstance(value, str):
        return value
    if isinstance(value, list):
        return tuple(value)
    text = value["text"] if isinstance(value["text"], str) else tuple(value["text"])
    if "calls" in value:
        return MessageBody(text, tuple(ToolCall(**call) for call in value["calls"]), value["reasoning"], value["name"])
    return ToolResult(text, value["call_id"], value["name"])


def main() -> None:
    follow_parent(os.getppid())
    os.nice(NICENESS)
    with Connection(int(sys.argv[1])) as connection:
        jobs = Jobs(connection)
        while True:
            try:
                name, arguments = json.loads(connection.recv_bytes())
            except EOFError:
                return
            try:
                response = [True, getattr(jobs, name)(*arguments)]
            except InvalidRequest as error:
                got = None if error.got is None else quoted(error.got)
                details = [error.field, error.expected, got, error.problem, error.hint, error.code]
                response = [False, [isinstance(error, Unsupported), *details]]
            connection.send_bytes(json.dumps(response).encode())
            connection.send_bytes(jobs.payload)
            jobs.payload = b""
            release_free_memory()  # another process may need it next


if __name__ == "__main__":
    main()

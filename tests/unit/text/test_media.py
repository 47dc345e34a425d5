"""Separating the media from a request leaves its text, and loses nothing."""

import json

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.text.media import restore_media, separate_media
from paceline.text.pool import TextPool

DATA = "QUJD" * 1000
MAX_BYTES = 2000


def bodies(data):
    text = {"type": "text", "text": "é \ud800"}
    document = {"type": "document", "source": {"type": "text", "data": "kept"}}
    image = {"type": "image", "source": {"type": "base64", "data": data}}
    nested = {"type": "document", "source": {"type": "content", "content": [image]}}
    resource = {"type": "resource", "resource": {"uri": "a", "blob": data}}
    call = {"type": "tool_use", "input": {"type": "file", "data": "kept"}}
    return [
        {"messages": [{"role": "tool", "content": [text, {"type": "image_url", "image_url": {"url": data}}]}]},
        {"messages": [{"content": [call, {"type": "tool_result", "content": [image, document, nested, resource]}]}]},
        {"messages": [{"role": "user", "content": "kept", "images": [data, data], "audio": {"data": data}}]},
        {"input": [{"type": "function_call_output", "output": [{"type": "input_file", "file_data": data}]}]},
        {"input": [{"type": "computer_call_output", "output": {"type": "computer_screenshot", "image_url": data}}]},
    ]


@pytest.mark.parametrize(("body", "expected"), list(zip(bodies(DATA), bodies(""), strict=True)))
def test_only_encoded_data_is_removed(body, expected):
    reduced, *media = separate_media(json.dumps(body).encode(), MAX_BYTES)
    parsed = json.loads(reduced)
    assert parsed == expected
    restore_media(parsed, media)
    assert json.dumps(parsed, default=bytes.decode) == json.dumps(body)


@pytest.mark.parametrize(
    "body",
    [
        {"messages": [{"role": "user", "content": [{"type": "text", "text": DATA}]}]},
        {"messages": [{"role": "tool", "content": DATA}]},
        {"messages": DATA},
        [[]] * MAX_BYTES,
    ],
)
def test_a_body_that_is_large_for_another_reason_is_refused(body):
    assert separate_media(json.dumps(body).encode(), MAX_BYTES) == []


async def test_the_pool_removes_media_in_its_process():
    pool = TextPool()
    try:
        content = bytearray(json.dumps(bodies(DATA)[0]).encode())
        reduced, *media = map(bytes, await pool.separate_media(content, MAX_BYTES))
        assert (json.loads(reduced), media[0]) == (bodies("")[0], DATA.encode())
        assert await pool.separate_media(content, 10) == []
        with pytest.raises(InvalidRequest, match="valid JSON"):
            await pool.separate_media(content[:-1], MAX_BYTES)
    finally:
        pool.close()

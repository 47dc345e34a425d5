"""Lets a chat template format images, while their markers say where each belongs.

Everything before this treats a marker as text, so an image survives any adaptation of the conversation. A user's
markers become image parts only for the template itself, and the placeholders that it writes become markers again. Any
placeholder that is left in the prompt was therefore typed.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from paceline.common.types.images import MARKER
from paceline.text.messages import Message

_HIDDEN = "\udc80"  # a lone surrogate, which no valid text has


def render_with_images(run: Callable[..., str], variables: Mapping[str, Any], placeholder: str) -> str:
    """Like ``run(**variables)``. Other roles keep their markers, since few templates take images from them."""
    markers = [marker for message in variables["messages"] for marker in _user_markers(message)]
    if not markers:
        return run(**variables)
    hidden = _hide(variables, placeholder)
    hidden["messages"] = [_with_image_parts(message) for message in hidden["messages"]]
    first, *rest = run(**hidden).split(placeholder)
    if len(rest) != len(markers):  # the template knows no image parts, or writes them in another way
        return run(**variables)
    return (first + "".join(map(str.__add__, markers, rest))).replace(_HIDDEN, "")


def _texts(message: Message) -> list[str]:
    content = message.get("content") or ""
    return [content] if isinstance(content, str) else [part["text"] for part in content]


def _user_markers(message: Message) -> list[str]:
    return [marker for text in _texts(message) for marker in MARKER.findall(text)] if message["role"] == "user" else []


def _with_image_parts(message: Message) -> Message:
    return {**message, "content": list(_parts(message))} if _user_markers(message) else message


def _parts(message: Message) -> Iterator[dict[str, str]]:
    for text in _texts(message):
        for index, piece in enumerate(MARKER.split(text)):
            if index % 2:
                yield {"type": "image"}
            elif piece:
                yield {"type": "text", "text": piece}


def _hide(value: Any, placeholder: str) -> Any:
    if isinstance(value, str):
        return value.replace(placeholder, placeholder[0] + _HIDDEN + placeholder[1:])
    if isinstance(value, Mapping):
        return {_hide(key, placeholder): _hide(item, placeholder) for key, item in value.items()}
    return [_hide(item, placeholder) for item in value] if isinstance(value, list) else value

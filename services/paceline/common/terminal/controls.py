"""Escapes the characters with which model output could control a terminal or reorder the text around it.

Each character is escaped on its own, so a sequence that is split across chunks is as harmless as a whole one. Unlike
``table.printable``, this keeps the joiners and spaces that emoji and many scripts need.
"""

import re

# C0 except tab and newline, DEL, C1, bidirectional embeddings and overrides, Unicode line breaks, and isolates.
_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def escape_controls(text: str) -> str:
    return _CONTROLS.sub(lambda match: ascii(match[0])[1:-1], text)


def escape_json_controls(text: str) -> str:
    """Escape JSON text without changing its value."""
    return _CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)

"""Diagrams of the pages, which are written in Mermaid: drawn while the site is built, so browsers need no script.

The same source is drawn by forges that show Markdown files. A diagram says in words what it shows, by ``accTitle``.
"""

from __future__ import annotations

import base64
import html
import re
from typing import Any

import mmdr
from pymdownx.superfences import SuperFencesException

_TITLE = re.compile(r"^\s*accTitle: (.+)$", re.MULTILINE)


def drawn(source: str, *_: Any, **__: Any) -> str:
    """An image for a block of Mermaid. Raises SuperFencesException if it has no title or can't be drawn."""
    title = _TITLE.search(source)
    if title is None:
        raise SuperFencesException(f"diagram: expected a line `accTitle: what it shows`, got none in\n{source}")
    try:
        picture = mmdr.render(_TITLE.sub("", source)).svg()
    except Exception as error:  # its own kinds are not told
        raise SuperFencesException(f"diagram: {error}, in\n{source}") from error
    # As a file of its own, in effect: its styles and ids are no business of the page's.
    data = base64.b64encode(picture.encode()).decode()
    return f'<img class="diagram" alt="{html.escape(title[1])}" src="data:image/svg+xml;base64,{data}">'

"""Renders Mermaid diagrams when the site is built, so that browsers need no script.

Each diagram needs an ``accTitle`` line, which becomes its alternative text.
"""

import base64
import html
import re
from typing import Any

import mmdr
from pymdownx.superfences import SuperFencesException

_TITLE = re.compile(r"^\s*accTitle: (.+)$", re.MULTILINE)


def render(source: str, *_: Any, **__: Any) -> str:
    """Return an image tag. Raises SuperFencesException if the diagram has no title or cannot be rendered."""
    title = _TITLE.search(source)
    if title is None:
        raise SuperFencesException(f"diagram: expected a line `accTitle: what it shows`, got none in\n{source}")
    try:
        picture = mmdr.render(_TITLE.sub("", source)).svg()
    except Exception as error:  # mmdr does not document its exception types
        raise SuperFencesException(f"diagram: {error}, in\n{source}") from error
    # A data URL keeps the SVG's styles and ids out of the page.
    data = base64.b64encode(picture.encode()).decode()
    return f'<img class="diagram" alt="{html.escape(title[1])}" src="data:image/svg+xml;base64,{data}">'

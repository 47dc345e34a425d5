"""Helpers that parse the documentation's Markdown pages."""

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[3]
README = ROOT / "README.md"
PAGES = [README, *sorted((ROOT / "docs").rglob("*.md"))]
_BLOCK = re.compile(r"^```(?P<language>\w*)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL)


def blocks(page: Path, *languages: str, section: str = "") -> list[str]:
    """Return the fenced code blocks in these languages, of a page or of one of its sections."""
    text = page.read_text(encoding="utf-8")
    if section:
        text = text.split(f"\n## {section}\n")[1].partition("\n## ")[0]
    return [match["text"] for match in _BLOCK.finditer(text) if match["language"] in languages]


def rows(text: str) -> Iterator[list[str]]:
    """Yield the cells of each table row in a text, skipping header rows."""
    in_body = False
    for line in text.splitlines():
        if not line.startswith("|"):
            in_body = False
        elif set(line) <= set("| -"):
            in_body = True
        elif in_body:
            yield [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]

"""Finds a record's reference answer, and the unread fields that its prompt may need.

Field names are in the form that ``normalise_name`` returns.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from paceline.common.files.tables import normalise_name
from paceline.common.files.text import invalid_unicode

ANSWER_FIELDS = ("reference", "references", "output", "answer", "response", "completion")
ANSWER_HINT = "name the field or column that holds the reference with --answer-field"
_OUTPUT_FIELDS = ("output", "response", "completion")  # in a file of results, these hold what some model said
_OTHER_ANSWER = re.compile(r"answers|answerkey|ideal|(target|gold|golden|groundtruth|expected|correct|reference|final)"
                           r"(answer|output|response)?s?")  # fmt: skip
_PART_OF_PROMPT = re.compile(
    r"[a-j]|op[a-e]|sol\d|answer[a-j\d]|mc\dtargets|history|systemprompt|.*(choice|option|ending|candidate|distractor|"
    r"passage|context|ctx|paragraph|document|article|story|evidence|premise|hypothesis|table|image|input|instruction)"
    r"(s|[a-j]|\d+)?"
)
_ANNOTATION = re.compile(
    r".*(id|solution|explanation|rationale|reasoning)s?|test.*|tags?|labels?|meta(data)?|source|licen[sc]e|notes?|comments?"
)
_MIN_PASSAGE_WORDS = 4


class RecordError(Exception):
    """An invalid record. The caller adds its location."""

    def __init__(self, expected: str, got: object, hint: str = "") -> None:
        self.expected = expected
        self.got = got
        self.hint = hint


def stated_answer(members: Iterable[tuple[str, Any]], field: str = "") -> tuple[str, Any]:
    """Return the name and value of the answer, or of ``field``. Without one, the value is None.

    Raises RecordError if fields that could be the answer disagree.
    """
    filled = [(normalise_name(name), name, value) for name, value in members if value not in (None, "", [])]
    found = [member for member in filled if member[0] in ((field,) if field else ANSWER_FIELDS)]
    if not found:
        return "", None
    if not field and all(key in _OUTPUT_FIELDS for key, _, _ in found):
        found += [member for member in filled if _OTHER_ANSWER.fullmatch(member[0])]
    _, name, value = found[0]
    if any(_comparable(other) != _comparable(value) for _, _, other in found[1:]):
        raise RecordError("one field that holds the reference", [name for _, name, _ in found], ANSWER_HINT)
    return name, value


def _comparable(value: object) -> list[object]:
    return [(optional_text(item) or "").strip() or item for item in (value if isinstance(value, list) else [value])]


def unsent_fields(fields: Mapping[str, Any], read: Collection[str], sent: str, *, is_request: bool) -> Iterator[str]:
    """Yield the fields that look like part of the task, by their name or their value, but are not in ``sent``.

    The lists and objects of a request are its settings, so they count only by their names.
    """
    for name, value in fields.items():
        if name in read or name != normalise_name(name) or isinstance(value, bool) or value in (None, "", [], {}):
            continue
        if _OTHER_ANSWER.fullmatch(name):
            continue
        is_text = isinstance(value, str) and len(value.split(maxsplit=_MIN_PASSAGE_WORDS)) >= _MIN_PASSAGE_WORDS
        has_content = is_text or (isinstance(value, list | dict) and not is_request)
        is_needed = _PART_OF_PROMPT.fullmatch(name) or (has_content and not _ANNOTATION.fullmatch(name))
        if is_needed and not (isinstance(value, str) and " " in value and value in sent):
            yield name


def optional_text(value: object) -> str | None:
    """Convert a field that only annotates the prompt, so that a value of another kind is not an error."""
    if value is None:
        return None
    if isinstance(value, str):
        return (value.encode(errors="replace").decode() if invalid_unicode(value) else value) or None
    return str(value) if isinstance(value, (int, float)) and value == value else None  # noqa: PLR0124  # NaN is missing

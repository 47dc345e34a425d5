"""Suggests settings for a key that is misspelt, or that is in the wrong group or section."""

import difflib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import get_args

from paceline.common.config.base import StrictConfig
from paceline.common.config.spelling import either, misspelt, nearest

_MAX_SUGGESTIONS = 3


@dataclass(frozen=True, slots=True)
class Scope:
    """The settings that a user can name."""

    schemas: Mapping[str, type[StrictConfig]]  # by the prefix of their keys, such as "router."
    prefix: str = ""  # of the schema that is being validated

    def suggestion(self, parents: Sequence[str], unknown: Sequence[str], siblings: Collection[str]) -> str:
        """Return "did you mean …?", or an empty string. The user's key is ``parents`` followed by ``unknown``.

        Args:
            siblings: The names that are valid in the place of the first unknown one.
        """
        group = self.prefix + "".join(f"{name}." for name in parents)
        moved = self._elsewhere(group + ".".join(unknown))
        if name := misspelt(unknown[0], siblings):
            within = [key for key in moved if key.startswith(f"{group}{name}.")]
            namesakes = [key for key in moved if [_last_name(key)] == list(unknown)]
            matches = within[:1] or [group + name, *namesakes][:_MAX_SUGGESTIONS]
        elif name := nearest(unknown[0], siblings):
            matches = [*moved[: _MAX_SUGGESTIONS - 1], group + name]
        else:
            matches = moved[:_MAX_SUGGESTIONS]
        return f"did you mean {either(list(dict.fromkeys(matches)))}?" if matches else ""

    def _elsewhere(self, typed: str) -> list[str]:
        """Return the keys with the same last name, the most similar first."""
        keys = [key for prefix, schema in self.schemas.items() for key in _keys(schema, prefix)]
        name = misspelt(_last_name(typed), list(dict.fromkeys(map(_last_name, keys))))
        matches = [key for key in keys if _last_name(key) == name]
        in_section = [key for key in matches if key.startswith(self.prefix)]
        return sorted(in_section or matches, key=lambda key: -_similarity(typed, key))


def _similarity(typed: str, key: str) -> float:
    """Ignore the section, so that sections with the same setting keep their order."""
    return difflib.SequenceMatcher(None, typed, key.partition(".")[2]).ratio()


def _last_name(key: str) -> str:
    return key.rpartition(".")[2]


def _keys(schema: type[StrictConfig], prefix: str) -> Iterator[str]:
    for name, field in schema.model_fields.items():
        yield prefix + name
        members = get_args(field.annotation)
        for kind in members if type(None) in members else (field.annotation,):
            if isinstance(kind, type) and issubclass(kind, StrictConfig):
                yield from _keys(kind, f"{prefix}{name}.")

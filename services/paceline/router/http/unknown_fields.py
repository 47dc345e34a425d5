"""Decides whether a field that we do not know is an error or a warning.

The vendors' agents add fields with most releases, so refusing them breaks clients that worked the week before. Only the
vendors' objects pass through here: an unknown field in one of Paceline's own, such as ``speculation``, is an error.
"""

import difflib
from collections.abc import Mapping, Set
from typing import Any, get_args

from pydantic import BaseModel

from paceline.common.config.router import UnknownFields
from paceline.common.config.spelling import letters_of
from paceline.common.config.values import is_model
from paceline.common.types.errors import Described, InvalidRequest
from paceline.router.request_warnings import Warnings
from paceline.router.validation import UNKNOWN_FIELD_HINT, UNKNOWN_PARAMETER, check_count

MAX_COMPARED_NAMES = 32  # per request, since each is compared with every known name
_MIN_SIMILARITY = 0.8
_NONE: Set[str] = frozenset()


class FieldFilter:
    """Removes the unknown fields of one request, and collects its warnings.

    Args:
        policy: As in ``router.unknown_fields``.
        expects_new: With ``auto``, a name is refused only if it looks like a mistake.
    """

    def __init__(self, policy: UnknownFields = "refuse", *, expects_new: bool = True) -> None:
        self.policy = policy
        self._refuses_all = policy == "refuse" or not expects_new
        self.warnings = Warnings()
        self._similar: dict[tuple[str, frozenset[str]], str] = {}  # a list of tools repeats the same names

    def known(
        self, values: Mapping[str, Any], names: Set[str], prefix: str = "", *, misplaced: Set[str] = _NONE
    ) -> dict[str, Any]:
        """Return ``values`` without the fields that are not in ``names``, or raise InvalidRequest.

        Args:
            misplaced: Names that change the output in another API, so that the client must have meant them to.
        """
        check_count(prefix.removesuffix(".") or "body", len(values))
        for name, value in values.items():
            if name not in names:
                self._check(prefix + name, name, value, names, misplaced)
                self.ignore(prefix + name)
        return {name: value for name, value in values.items() if name in names}

    def known_within(self, model: type[BaseModel], values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
        """Filter those of ``values`` that ``model`` declares as objects, at any depth."""
        filtered = dict(values)
        for name, field in model.model_fields.items():
            nested = next((kind for kind in get_args(field.annotation) if is_model(kind)), None)
            if nested is not None and isinstance(values.get(name), dict):
                names = {inner.alias or key for key, inner in nested.model_fields.items()}
                path = f"{prefix}{name}."
                filtered[name] = self.known_within(nested, self.known(values[name], names, path), path)
        return filtered

    def ignore(self, field: str) -> None:
        self.warnings.add("unknown_field", field, "This field is unknown, and was ignored.")

    def _check(self, field: str, name: str, value: object, names: Set[str], misplaced: Set[str]) -> None:
        if self.policy == "warn" or (self.policy == "auto" and value is None):
            return
        similar = name if name in misplaced else self._most_similar(field, name, frozenset(names | misplaced))
        hint = UNKNOWN_FIELD_HINT
        if similar in names:
            hint = f"did you mean {similar}? If not, {hint}"
        elif similar:
            hint = f"{similar} belongs to another API; {hint}"
        if similar or self._refuses_all:
            raise InvalidRequest(field, problem="this field is unknown", hint=hint, code=UNKNOWN_PARAMETER)

    def _most_similar(self, field: str, name: str, candidates: frozenset[str]) -> str:
        if (name, candidates) not in self._similar:
            if len(self._similar) == MAX_COMPARED_NAMES:
                expected = f"at most {MAX_COMPARED_NAMES} unknown fields"
                raise InvalidRequest(field, expected=expected, got=Described("more"), code=UNKNOWN_PARAMETER)
            self._similar[name, candidates] = near_miss_of(name, candidates)
        return self._similar[name, candidates]


def near_miss_of(name: str, candidates: Set[str]) -> str:
    """Return the candidate that ``name`` misspells or writes in another style, or an empty string."""
    by_letters = {letters_of(candidate): candidate for candidate in sorted(candidates)}
    letters = letters_of(name)
    similar = difflib.get_close_matches(letters, by_letters, n=1, cutoff=_MIN_SIMILARITY)
    transposed = [known for known in by_letters if sorted(known) == sorted(letters)]  # difflib misses short ones
    return next((by_letters[known] for known in (*similar, *transposed)), "")

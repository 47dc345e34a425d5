"""What a router left out of a request, or changed in it, instead of refusing it."""

from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, replace
from typing import Literal

from paceline.common.types.errors import QUOTED_CHARS
from paceline.common.types.images import OmittedImage

WarningCode = Literal[
    "unknown_field", "ignored_option", "omitted_tool", "omitted_content", "clamped", "closed_turn", "not_stored"
]
MAX_WARNINGS_PER_CODE = 32  # a long history may have thousands of images


@dataclass(frozen=True, slots=True)
class RequestWarning:
    code: WarningCode
    param: str  # the field's path, as in errors
    message: str


class Warnings:
    """The warnings of one request."""

    def __init__(self) -> None:
        self._by_code: dict[WarningCode, list[RequestWarning]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_code)

    @property
    def codes(self) -> tuple[WarningCode, ...]:
        return tuple(self._by_code)

    def params(self, code: WarningCode) -> list[str]:
        return [warning.param for warning in self._by_code.get(code, ())]

    def add(self, code: WarningCode, param: str, message: str) -> None:
        self._keep(RequestWarning(code, param[:QUOTED_CHARS], message))

    def add_omitted(self, images: Iterable[OmittedImage]) -> None:
        for field, reason in images:
            self.add("omitted_content", field, f"This image was replaced with a note, because {reason}.")

    def extend(self, others: Warnings, rename: Callable[[str], str]) -> None:
        """Add the warnings about a translated request, under the names of the client's fields."""
        for group in others._by_code.values():
            for warning in group:
                self._keep(replace(warning, param=rename(warning.param)))

    def to_json(self) -> dict[str, object]:
        """Return the members that they add to a response's ``paceline`` object."""
        listed = [asdict(warning) for group in self._by_code.values() for warning in group]
        return {"warnings": listed} if listed else {}

    def as_extension(self) -> dict[str, object]:
        """Return the members that they add to a body that otherwise has no ``paceline`` object."""
        return {"paceline": self.to_json()} if self else {}

    def _keep(self, warning: RequestWarning) -> None:
        group = self._by_code.setdefault(warning.code, [])
        if len(group) < MAX_WARNINGS_PER_CODE:
            group.append(warning)

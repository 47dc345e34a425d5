"""The operator's replacements for a model's chat template and sampling defaults."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class Overrides:
    """See the fields of ``VerifierConfig``. Here ``chat_template`` is always the template's text."""

    chat_template: str = ""
    sampling_source: str = "auto"
    sampling: Mapping[str, Any] = field(default_factory=dict)


NO_OVERRIDES = Overrides()

"""What a verifier's engine can do. Routers place requests by it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from paceline.types.errors import Unsupported
from paceline.types.params import SamplingParams

NATIVE = "native"
VLLM = "vllm"

# The request options that an engine may lack.
REJECTION_MODE = "verification_mode"
RELAXED_ACCEPTANCE = "relaxed_acceptance"

UP_TO_ROUNDING = "lossless up to rounding"  # the claim of a verifier without ``identical_text``


def required_options(params: SamplingParams) -> dict[str, object]:
    """Return the options that a request uses and that not every engine supports, with their values."""
    options: dict[str, object] = {}
    if params.rejects:
        options[REJECTION_MODE] = "rejection"
    if params.relaxed_acceptance is not None:
        options[RELAXED_ACCEPTANCE] = params.relaxed_acceptance
    return options


@dataclass(frozen=True, slots=True)
class Capabilities:
    """The defaults describe a verifier that is too old to declare any."""

    engine: str = NATIVE
    unsupported_options: frozenset[str] = frozenset()
    # The text is identical whatever the drafts, the batch and the chunking. Otherwise it is lossless up to rounding.
    identical_text: bool = True
    drafts_in_prefill: bool = True  # drafts are verified in the step that prefills their session
    tree_drafts: bool = False  # the leaves of a proposal are verified

    def supports(self, options: Iterable[str]) -> bool:
        return self.unsupported_options.isdisjoint(options)

    def require(self, params: SamplingParams) -> None:
        """Raise Unsupported, naming the option, if the engine cannot serve a request."""
        self.require_options(required_options(params))

    def require_options(self, options: Mapping[str, object]) -> None:
        for option, value in options.items():
            if option in self.unsupported_options:
                raise Unsupported(option, got=value, hint=f"the {self.engine} engine lacks it; leave it out")

"""What a verifier's engine can do. Routers place requests by it."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from paceline.common.types.errors import Described, Unsupported, quoted
from paceline.common.types.params import SamplingParams

NATIVE = "native"
VLLM = "vllm"

# The request options that an engine may lack.
REJECTION_MODE = "verification_mode"
RELAXED_ACCEPTANCE = "relaxed_acceptance"

# Those that a verifier of release 0.6.0 would ignore. A verifier lacks them unless it declares them.
ANSWER_STOPS = "stop.answer_only"
GRAMMAR_PREFIX = "grammar.prefix"
DECLARED_OPTIONS = frozenset({ANSWER_STOPS, GRAMMAR_PREFIX})

IMAGES = "images"  # this one depends on the model, so ``VerifierInfo.supports`` decides it

UP_TO_ROUNDING = "lossless up to rounding"  # the claim of a verifier without ``identical_text``


def required_options(params: SamplingParams) -> dict[str, object]:
    """Return the options that a request uses and that not every verifier supports, with their values."""
    options: dict[str, object] = {}
    if params.rejects:
        options[REJECTION_MODE] = "rejection"
    if params.relaxed_acceptance is not None:
        options[RELAXED_ACCEPTANCE] = params.relaxed_acceptance
    if params.answer_stops is not None:
        options[ANSWER_STOPS] = list(params.answer_stops.stop)
    if params.grammar is not None and params.grammar.prefix:
        options[GRAMMAR_PREFIX] = Described("continuing a structured output")
    return options


@dataclass(frozen=True, slots=True)
class Capabilities:
    engine: str = NATIVE
    unsupported_options: frozenset[str] = frozenset()
    # The text is identical whatever the drafts, the batch and the chunking. Otherwise it is lossless up to rounding.
    identical_text: bool = True
    drafts_in_prefill: bool = True  # drafts are verified in the step that prefills their session

    def supports(self, options: Iterable[str]) -> bool:
        return self.unsupported_options.isdisjoint(options)

    def require(self, params: SamplingParams) -> None:
        """Raise Unsupported, naming the option, if the engine cannot serve a request."""
        self.require_options(required_options(params))

    def require_options(self, options: Mapping[str, object]) -> None:
        for option, value in options.items():
            if option in self.unsupported_options:
                lacking = "the verifier's older release" if option in DECLARED_OPTIONS else f"the {self.engine} engine"
                raise Unsupported(option, got=value, problem=f"{quoted(value)} is not supported by {lacking}")

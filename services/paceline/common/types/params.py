"""Per-request sampling and speculation parameters, validated on construction."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, IntEnum

from paceline.common.types.errors import Described, InvalidRequest

SEED_LIMIT = 2**64
MAX_STOP_STRINGS = 16
MAX_STOP_STRING_CHARS = 256
MAX_STOP_TOKEN_IDS = 64
MAX_LOGIT_BIASES = 1024
MAX_BAD_WORDS = 256
MAX_BAD_WORD_TOKENS = 32
MAX_LOGPROBS = 20
MAX_GRAMMAR_CHARS = 65536
MAX_DRAFT_TOKENS = 64
MAX_PREDICTION_TOKENS = 65_536  # bounds the time of a search in a predicted output
# A tokenised prediction is its text as given, then the same with other line ends. This id, which is beyond every
# vocabulary, separates these variants.
PREDICTION_SEPARATOR = 0x10FFFF
MAX_PREDICTION_VARIANTS = 3
MAX_REWRITTEN_TOKENS = 32_768  # bounds the time of a search in a rewritten prompt
MIN_TEMPERATURE = 1e-5  # lower values mean greedy: only logit rounding could select another token
# Lower penalties are raised to this. The distribution has long stopped changing, and logit / penalty / temperature
# must stay finite in float32.
MIN_REPETITION_PENALTY = 1e-12


class VerificationMode(IntEnum):
    """How the target verifies draft tokens. The values match the proto."""

    AGREEMENT = 1
    REJECTION = 2


class SpeculationMode(Enum):
    AUTO = "auto"
    OFF = "off"
    FIXED = "fixed"


class GrammarKind(Enum):
    JSON_SCHEMA = "json_schema"
    REGEX = "regex"
    LARK = "lark"


@dataclass(frozen=True, slots=True)
class Grammar:
    """A structured output constraint. ``source`` is validated only when it is compiled."""

    kind: GrammarKind
    source: str
    prefix: str = ""  # the part of the constrained text that is already in the prompt

    def __post_init__(self) -> None:
        if not 0 < len(self.source) <= MAX_GRAMMAR_CHARS:
            expected = f"1 to {MAX_GRAMMAR_CHARS} characters"
            got = Described(f"{len(self.source)} characters")
            raise InvalidRequest(f"grammar.{self.kind.value}", expected=expected, got=got)


@dataclass(frozen=True, slots=True)
class AnswerStops:
    """The stop strings that apply only to a chat's answer, and how to tell that from the reasoning."""

    stop: tuple[str, ...]
    reasoning_format: str  # a key of ``text.reasoning.MARKERS``
    start: str  # the format's markers, which the prompt may select
    end: str
    token_ids: tuple[tuple[str, int], ...]  # of the tags that are tokens, sorted
    block: str  # the name of the ``text.reasoning.Block`` at the end of the prompt


@dataclass(frozen=True, slots=True)
class SuppressedTokens:
    """The tokens that a model must not generate, whatever the request."""

    always: tuple[int, ...] = ()
    at_start: tuple[int, ...] = ()  # only as the first token of an output

    def __bool__(self) -> bool:
        return bool(self.always or self.at_start)

    def within(self, vocab_size: int) -> SuppressedTokens:
        """Drop the ids outside a vocabulary, as llama.cpp does."""
        return SuppressedTokens(
            always=tuple(token for token in self.always if 0 <= token < vocab_size),
            at_start=tuple(token for token in self.at_start if 0 <= token < vocab_size),
        )


NOTHING_SUPPRESSED = SuppressedTokens()


def _require_real(field: str, value: float, low: float, high: float, *, above: bool = False) -> None:
    """Check a range. ``above`` makes the lower bound exclusive."""
    number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not number or not low <= value <= high or (above and value == low):  # NaN is in no range
        expected = f"a number above {low}, up to {high}" if above else f"a number from {low} to {high}"
        raise InvalidRequest(field, expected=expected, got=value)


def _require_int(field: str, value: int, *, low: int, high: int, expected: str) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
        raise InvalidRequest(field, expected=expected, got=value)


@dataclass(frozen=True, slots=True)
class SamplingParams:
    """Sampling and stopping parameters with all defaults resolved. Raises InvalidRequest naming an invalid field."""

    temperature: float = 1.0  # 0 is greedy; values below MIN_TEMPERATURE become 0
    top_k: int = 0  # 0 keeps every token
    top_p: float = 1.0  # applied after top_k
    min_p: float = 0.0  # relative to the most likely token
    seed: int = 0  # unsigned 64 bit
    max_tokens: int = 16
    stop: tuple[str, ...] = ()
    stop_token_ids: tuple[int, ...] = ()
    ignore_eos: bool = False
    verification_mode: VerificationMode = VerificationMode.AGREEMENT
    repetition_penalty: float = 1.0  # divides positive logits of tokens seen in prompt or output, multiplies others
    presence_penalty: float = 0.0  # subtracted from the logits of tokens seen in the output
    frequency_penalty: float = 0.0  # subtracted once per occurrence in the output
    logit_bias: tuple[tuple[int, float], ...] = ()  # (token, bias) pairs with unique tokens
    min_tokens: int = 0  # stop and EOS tokens are masked until this many are generated
    bad_words: tuple[tuple[int, ...], ...] = ()  # token sequences that are never completed
    logprobs: int | None = None  # number of top alternatives per output token; None disables logprobs
    prompt_logprobs: int | None = None
    grammar: Grammar | None = None
    relaxed_acceptance: float | None = None  # lossy: accept drafts with this share of the top probability
    skip_special_tokens: bool = True
    include_stop_str_in_output: bool = False  # also applies to the text of a stop token
    answer_stops: AnswerStops | None = None  # some of ``stop``; the router derives it from the prompt

    def __post_init__(self) -> None:
        _require_real("temperature", self.temperature, 0, 100)
        if self.temperature < MIN_TEMPERATURE:
            object.__setattr__(self, "temperature", 0.0)
        _require_int("top_k", self.top_k, low=0, high=2**31, expected="a whole number from 0 (no limit) to 2^31")
        _require_real("top_p", self.top_p, 0, 1, above=True)
        _require_real("min_p", self.min_p, 0, 1)
        _require_int("seed", self.seed, low=0, high=SEED_LIMIT - 1, expected="a whole number from 0 to 2^64 - 1")
        _require_int("max_tokens", self.max_tokens, low=1, high=2**31, expected="a whole number from 1 to 2^31")
        self._check_stops()
        _require_real("repetition_penalty", self.repetition_penalty, 0, 10, above=True)
        if self.repetition_penalty < MIN_REPETITION_PENALTY:
            object.__setattr__(self, "repetition_penalty", MIN_REPETITION_PENALTY)
        self._check_logit_options()

    def _check_logit_options(self) -> None:
        for field in ("presence_penalty", "frequency_penalty"):
            _require_real(field, getattr(self, field), -2, 2)
        for token, bias in self.logit_bias:
            _require_int("logit_bias", token, low=0, high=2**32 - 1, expected="token ids")
            _require_real("logit_bias", bias, -100, 100)
        if len(dict(self.logit_bias)) != len(self.logit_bias) or len(self.logit_bias) > MAX_LOGIT_BIASES:
            expected = f"at most {MAX_LOGIT_BIASES} tokens, each once"
            raise InvalidRequest("logit_bias", expected=expected, got=len(self.logit_bias))
        expected = f"a whole number up to max_tokens, {self.max_tokens}"
        _require_int("min_tokens", self.min_tokens, low=0, high=self.max_tokens, expected=expected)
        words = self.bad_words
        if len(words) > MAX_BAD_WORDS or not all(0 < len(word) <= MAX_BAD_WORD_TOKENS for word in words):
            expected = f"at most {MAX_BAD_WORDS} sequences of 1 to {MAX_BAD_WORD_TOKENS} tokens"
            raise InvalidRequest("bad_words", expected=expected, got=[len(word) for word in words[:MAX_BAD_WORDS]])
        for field in ("logprobs", "prompt_logprobs"):
            if getattr(self, field) is not None:
                expected = f"a whole number from 0 to {MAX_LOGPROBS}"
                _require_int(field, getattr(self, field), low=0, high=MAX_LOGPROBS, expected=expected)
        if self.grammar is not None and self.ignore_eos:
            problem = "it cannot be combined with a grammar, which decides where the output ends"
            raise InvalidRequest("ignore_eos", problem=problem, hint="leave one of them out")
        if self.relaxed_acceptance is not None:
            _require_real("relaxed_acceptance", self.relaxed_acceptance, 0, 1, above=True)
            if self.verification_mode is not VerificationMode.AGREEMENT:
                problem = "it requires the verification_mode agreement"
                raise InvalidRequest("relaxed_acceptance", problem=problem, hint="set that, or leave it out")

    def _check_stops(self) -> None:
        if len(self.stop) > MAX_STOP_STRINGS:
            raise InvalidRequest("stop", expected=f"at most {MAX_STOP_STRINGS} strings", got=len(self.stop))
        for text in self.stop:
            if not isinstance(text, str) or not 0 < len(text) <= MAX_STOP_STRING_CHARS:
                raise InvalidRequest("stop", expected=f"strings of 1 to {MAX_STOP_STRING_CHARS} characters", got=text)
        if len(self.stop_token_ids) > MAX_STOP_TOKEN_IDS:
            raise InvalidRequest(
                "stop_token_ids", expected=f"at most {MAX_STOP_TOKEN_IDS} ids", got=len(self.stop_token_ids)
            )
        for token in self.stop_token_ids:
            _require_int("stop_token_ids", token, low=0, high=2**32 - 1, expected="token ids")

    @property
    def greedy(self) -> bool:
        """Whether the target's token is the argmax, with no noise."""
        return self.temperature == 0

    @property
    def modifies_logits(self) -> bool:
        """Whether any option other than a grammar modifies logits before temperature."""
        penalties = self.repetition_penalty != 1 or self.presence_penalty != 0 or self.frequency_penalty != 0
        return penalties or bool(self.logit_bias) or self.min_tokens > 0 or bool(self.bad_words)

    @property
    def rejects(self) -> bool:
        """Whether rejection sampling applies. Under greedy decoding, rejection mode equals agreement mode."""
        return self.verification_mode is VerificationMode.REJECTION and not self.greedy

    def ends(self, eos: Iterable[int]) -> frozenset[int]:
        """Return the tokens that end the output, given the model's EOS tokens."""
        return frozenset(self.stop_token_ids) | (frozenset() if self.ignore_eos else frozenset(eos))


@dataclass(frozen=True, slots=True)
class SpeculationParams:
    """Speculation parameters of a request. ``max_draft_tokens`` is K; None uses the server's default."""

    mode: SpeculationMode = SpeculationMode.AUTO
    max_draft_tokens: int | None = None
    drafter: str = ""
    continuations: bool = True  # draft from the caller's earlier completions, and store this one

    def __post_init__(self) -> None:
        if self.max_draft_tokens is not None:
            _require_int(
                "speculation.max_draft_tokens",
                self.max_draft_tokens,
                low=0,
                high=MAX_DRAFT_TOKENS,
                expected=f"a whole number, 0 to {MAX_DRAFT_TOKENS}",
            )
        if self.mode is SpeculationMode.FIXED and self.max_draft_tokens is None:
            problem = "it is required when speculation.mode is fixed"
            raise InvalidRequest("speculation.max_draft_tokens", problem=problem)
        if len(self.drafter) > 64:
            raise InvalidRequest("speculation.drafter", expected="a name of at most 64 characters", got=self.drafter)

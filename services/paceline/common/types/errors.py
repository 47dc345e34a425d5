"""The errors of Paceline.

PacelineError
├── InvalidRequest      an invalid field: gives its name, the problem and a remedy
│   └── Unsupported     a valid field that is not implemented: rejected by name, never ignored
├── Unauthenticated     a missing or unknown API key
├── NotFound            no such model, session or request
├── StaleLease          the session is held under a newer lease epoch
├── Conflict            an idempotency key has been used
├── Overloaded          a bounded queue is full: carries a retry delay
│   └── BudgetExceeded  the tenant has used its daily or monthly budget: carries the reset time
├── DeadlineExceeded    the caller's deadline passed
└── Unavailable         no worker can serve this now; retrying may help
    └── Leaving         this process is shutting down: retry elsewhere immediately

Anything else is a bug. ``paceline.common.runtime.rpc.status`` maps each to one gRPC code and one HTTP status.
"""

import math
import reprlib
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path

QUOTED_CHARS = 160
QUOTED_ITEMS = 8
PREFORMATTED_CHARS = 640
CONTEXT_LENGTH_EXCEEDED = "context_length_exceeded"
_KINDS: tuple[tuple[type, str], ...] = (
    (type(None), "nothing"),
    (bool, "a boolean"),
    (int, "a whole number"),
    (float, "a decimal number"),
    (str, "a string"),
    (list, "a list"),
    (dict, "a mapping"),
)


class Described(str):
    """Words about a value, such as "an empty file". Messages show them without the quotation marks of a literal."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


class Preformatted(Described):
    """Part of a message that another process has already formatted, so that it is not escaped again."""

    __slots__ = ()


NOTHING = Described("nothing")


class _Quote(reprlib.Repr):
    def repr_int(self, x: int, level: int) -> str:
        """Summarise huge integers, which Python refuses to convert to text."""
        return super().repr_int(x, level) if x.bit_length() <= QUOTED_CHARS else f"an int of {x.bit_length()} bits"


_QUOTE = _Quote()
_QUOTE.maxlevel = 1  # nested containers print as "[...]"
_QUOTE.maxstring = _QUOTE.maxother = QUOTED_CHARS
_QUOTE.maxlist = _QUOTE.maxtuple = _QUOTE.maxdict = _QUOTE.maxset = _QUOTE.maxfrozenset = QUOTED_ITEMS


def quoted(value: object) -> str:
    """Format a value for an error message, abbreviated so that large inputs are not echoed back."""
    if isinstance(value, Described):
        return _one_line(value)
    if isinstance(value, Collection) and not isinstance(value, str | bytes) and len(value) > QUOTED_ITEMS:
        return f"a {type(value).__name__} of {len(value)}"
    return _QUOTE.repr(value)


def _one_line(text: str) -> str:
    """Escape and bound words that may include a user's text. A second application changes nothing."""
    if isinstance(text, Preformatted):
        return text[:PREFORMATTED_CHARS]
    escaped = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text[: PREFORMATTED_CHARS + 1])
    return escaped if len(escaped) <= PREFORMATTED_CHARS else escaped[: PREFORMATTED_CHARS - 1] + "…"


def kind_of(value: object) -> Described:
    """Name the type of a value from a JSON or YAML file, where the value itself may be large or secret."""
    names = (name for kind, name in _KINDS if isinstance(value, kind))
    return Described(next(names, f"a value of type {type(value).__name__}"))


def fields_of(names: Collection[str]) -> Described:
    """Describe an object by the names of its fields, since their values may be large or private."""
    if len(names) > QUOTED_ITEMS:
        return Described(f"an object with {len(names)} fields")
    return Described(f"an object with the fields {quoted(list(names))}" if names else "an empty object")


def reason_of(cause: BaseException) -> str:
    """Word an exception as a clause of another error's message, which names the field or file itself."""
    if isinstance(cause, InvalidRequest):
        text = cause.reason
    elif isinstance(cause, OSError) and cause.strerror:
        text = cause.strerror
    elif isinstance(cause, KeyError) and cause.args:
        text = f"{quoted(cause.args[0])} is missing"
    else:
        text = str(cause)
    return _one_line(" ".join(text.split()).removesuffix(".")) or type(cause).__name__


class PacelineError(Exception):
    """Base of every error a caller can act on."""

    retry_after_s: float | None = None
    """When to try again, in seconds; None if that won't help."""


class InvalidRequest(PacelineError):
    """A field of the request is wrong. The message is "FIELD: PROBLEM; HINT".

    Args:
        expected: What is valid, as a noun phrase. The problem is then "expected EXPECTED, got GOT".
        got: The user's own value, which is quoted, or a ``Described`` one.
        problem: A clause that says what is wrong, for a problem that is not such a comparison.
        hint: The remedy.
        code: OpenAI's error code, if it has a specific one for the cause.
    """

    def __init__(
        self, field: str, *, expected: str = "", got: object = None, problem: str = "", hint: str = "", code: str = ""
    ) -> None:
        self.code = code
        self.field = field if len(field) <= QUOTED_CHARS else field[:QUOTED_CHARS] + "…"
        self.expected = expected
        self.got = got
        self.problem = _one_line(problem)
        self.hint = hint
        super().__init__(f"{self.field}: {self.reason}")

    @property
    def reason(self) -> str:
        """The message without the field."""
        got = NOTHING if self.got is None else self.got
        problem = self.problem or f"expected {self.expected}, got {quoted(got)}"
        return f"{problem}; {self.hint}" if self.hint else problem

    def renamed(self, field: str) -> InvalidRequest:
        """Return the same error for another field, such as the one from which an internal field was derived."""
        return self._copy(field, self.hint)

    def with_hint(self, hint: str) -> InvalidRequest:
        """Return the same error with another remedy."""
        return self._copy(self.field, hint)

    def _copy(self, field: str, hint: str) -> InvalidRequest:
        return InvalidRequest(
            field, expected=self.expected, got=self.got, problem=self.problem, hint=hint, code=self.code
        )


class Unsupported(InvalidRequest):
    """A field asks for something this version does not do. The default problem is "GOT is not supported"."""

    DEFAULT_HINT = "leave it out"

    def __init__(self, field: str, *, got: object = None, problem: str = "", hint: str = DEFAULT_HINT) -> None:
        problem = problem or _not_supported(got)
        super().__init__(field, expected="a supported value", got=got, problem=problem, hint=hint)

    def _copy(self, field: str, hint: str) -> InvalidRequest:
        return Unsupported(field, got=self.got, problem=self.problem, hint=hint)


def _not_supported(value: object) -> str:
    if value is None:
        return "a value is required"
    items = value if isinstance(value, list) else [value]
    if any(isinstance(item, dict | list) for item in items[:QUOTED_ITEMS]):  # it would be quoted as "[{...}]"
        return "this value is not supported"
    return f"{quoted(value)} is not supported"


class UnsupportedModel(Unsupported):
    """A model needs something that the native engine lacks. ``got`` names that in a user's terms.

    Only loading raises it, so its message need not start with the field, which a router parses.
    """

    def __init__(self, needs: str, *, name: str = "this model") -> None:
        problem = f"{name} needs {needs}, which the native engine does not support"
        super().__init__("model", got=Described(needs), problem=problem, hint="on a GPU, try --engine vllm")
        self.args = (self.reason,)


class Unauthenticated(PacelineError):
    """The request carries no valid API key."""


class NotFound(PacelineError):
    """The thing named does not exist here."""


class StaleLease(PacelineError):
    """A newer lease of the session exists; the holder of this one must stop."""


class Conflict(PacelineError):
    """An earlier request has used this one's idempotency key. ``code`` tells clients the cases apart."""

    def __init__(self, message: str, *, code: str = "", retry_after_s: float | None = None) -> None:
        self.code = code
        self.retry_after_s = retry_after_s
        super().__init__(message)


class Overloaded(PacelineError):
    """A bounded queue is full."""

    retry_after_s: float

    def __init__(self, message: str, *, retry_after_s: float) -> None:
        self.retry_after_s = retry_after_s
        super().__init__(f"{message}; retry after {retry_after_s:.7g} s")


class BudgetExceeded(Overloaded):
    """The tenant has used a budget. Times are Unix seconds."""

    def __init__(self, message: str, *, resets_at: float, now: float) -> None:
        self.reset_time = f"{datetime.fromtimestamp(resets_at, UTC):%Y-%m-%dT%H:%M:%SZ}"
        super().__init__(f"{message}, which resets at {self.reset_time}", retry_after_s=math.ceil(resets_at - now))


class DeadlineExceeded(PacelineError):
    """The caller's deadline passed before the response was complete."""


class Unavailable(PacelineError):
    """The request cannot be served now, but a retry may succeed."""

    retry_after_s = 0.5


class Leaving(Unavailable):
    """This process is shutting down; the request can be retried elsewhere immediately.

    The class name is stored in audit records and in the ``error.type`` of spans.
    """

    retry_after_s = 0.0


class StartFailed(Unavailable):
    """A child process did not become ready. The message ends with the last lines of its log."""

    def __init__(self, name: str, *, reason: str, log: Path, tail: str, returncode: int | None) -> None:
        self.name = name
        self.reason = reason
        self.returncode = returncode
        self.last_line = tail.rpartition("\n")[2]
        super().__init__(f"{name}: failed to start: {reason}; see {log}\n{tail}".rstrip())


_DRAINING = "is draining and accepts no new sessions"


def draining_refusal(worker: str) -> Overloaded:
    return Overloaded(f"{worker} {_DRAINING}", retry_after_s=1.0)


def is_draining_refusal(error: PacelineError) -> bool:
    """On the wire, only the text tells a draining worker from a full one."""
    return isinstance(error, Overloaded) and _DRAINING in str(error)


def replaced_model_error(model_id: str) -> Unavailable:
    return Unavailable(
        f"model {model_id!r} is now served only with other weights or another tokenizer than this response began with; "
        "send the request again"
    )


def isolated_failure_error(output_len: int, workers: int) -> InvalidRequest:
    """Build the error for a request whose steps fail even when it runs alone."""
    verifiers = "1 verifier" if workers == 1 else f"{workers} verifiers"
    problem = f"the model failed on this request alone, after {output_len} tokens, on {verifiers}"
    hint = "try another prompt or other options; the verifiers' logs say what failed"
    return InvalidRequest("request", problem=problem, hint=hint)


def dead_end(output_len: int) -> InvalidRequest:
    """Build the error for sampling options that mask out every token."""
    problem = f"the options allow no further token after {output_len} tokens"
    hint = "grammar, bad words and min_tokens contradict each other there, or the grammar is too ambiguous to follow"
    return InvalidRequest("sampling", problem=problem, hint=hint)

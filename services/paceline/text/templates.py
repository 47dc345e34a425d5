"""The Jinja environment for chat templates: compatible with transformers, and sandboxed with resource limits.

A template is untrusted code shipped with a model and must not stall a shared process. The limits count loop iterations,
calls and value sizes rather than time or memory, so a template that renders on one host renders on all.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from functools import wraps
from typing import Any, NoReturn

import jinja2
from jinja2 import TemplateError, nodes
from jinja2.ext import Extension
from jinja2.parser import Parser
from jinja2.runtime import Context, Macro
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace

MAX_STEPS = 100_000  # loop iterations and macro or block calls per render
MAX_EXTRA_STEPS = 2_000_000  # for long conversations: some templates scan all messages for each message
# An internal variable and two internal filters. The spaces make the names unreachable from templates.
_STEPS, _COUNTED, _BOUNDED = "steps left", "counted step", "bounded value"
MAX_SIZE = 1 << 24  # characters in the output, or in any assigned or passed value including its contents
MAX_RESULT_SIZE = 1 << 28  # characters or items that one call may produce
MAX_BITS = 1 << 14  # integer size; Python refuses to print longer ones
_CONTAINER_SIZE = 64  # size charged per container, in characters
_ITEM_SIZE = 8  # size charged per item
_ITERATOR_LEN = 100_000  # assumed length of an iterator; the sandbox allows no longer range

# Methods and filters that can amplify their input, up to the size of the receiver times the largest argument (its size
# or numeric value). All others grow their input by a small constant factor at most.
_AMPLIFYING = frozenset({
    "batch", "center", "expandtabs", "format", "fromkeys", "indent", "join", "ljust", "map",
    "replace", "rjust", "round", "slice", "to_bytes", "tojson", "translate", "urlize", "wordwrap", "zfill",
})  # fmt: skip
_FORMAT = re.compile(r"%(?:\([^)%]*\))?([-+ #\d.*]*)|{[^{}:]*:([^}]*)")  # width specs of % and str.format


class LimitExceeded(TemplateError):
    """A template took too many steps or built too large a value."""


class CompiledTemplate:
    """A compiled template. Invalid source raises any Jinja or Python exception."""

    def __init__(self, source: str) -> None:
        environment = _Environment()
        tree = environment.parse(source)
        repeated: list[nodes.For | nodes.Macro | nodes.CallBlock | nodes.Block] = [
            *tree.find_all(nodes.For), *tree.find_all(nodes.Macro), *tree.find_all(nodes.CallBlock),
            *tree.find_all(nodes.Block),
        ]  # fmt: skip
        for item in repeated:
            item.body.insert(0, nodes.ExprStmt(_filtered(nodes.Const(None), _COUNTED), lineno=item.lineno))
        for value in tree.find_all(nodes.Assign):
            value.node = _filtered(value.node, _BOUNDED)
        for block in tree.find_all(nodes.AssignBlock):
            block.filter = _filtered(block.filter, _BOUNDED)
        self._template = environment.from_string(tree)

    def run(self, /, **values: Any) -> str:
        steps = _steps(MAX_STEPS + min(len(values.get("messages", ())) ** 2, MAX_EXTRA_STEPS))
        return "".join(_limited(self._template.generate(values | {_STEPS: steps}), "the rendered text"))


def _filtered(node: nodes.Node | None, name: str) -> nodes.Filter:
    return nodes.Filter(node, name, [], [], None, None)


class _Generation(Extension):
    """Supports ``{% generation %}``, which marks training targets and does not change the output."""

    tags = {"generation"}  # noqa: RUF012 - matches the base class

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.CallBlock(self.call_method("_render_body"), [], [], body).set_lineno(line)

    def _render_body(self, caller: Macro) -> str:
        return str(caller())


class _Dict:
    """A ``dict`` stand-in without the unbound methods that could mutate an argument."""

    def __call__(self, *args: Any, **kwargs: Any) -> dict[Any, Any]:
        return dict(*args, **kwargs)

    def fromkeys(self, keys: Any, value: Any = None) -> dict[Any, Any]:
        return dict.fromkeys(keys, value)


class _Namespace(Namespace):
    """A namespace that rejects names with a leading underscore, which Python may treat specially."""

    def __init__(*args: Any, **kwargs: Any) -> None:  # "self" is a valid keyword argument
        Namespace.__init__(args[0])
        for name, value in dict(*args[1:], **kwargs).items():
            args[0][name] = value

    def __setitem__(self, name: Any, value: Any) -> None:
        if isinstance(name, str) and name.startswith("_"):
            _fail(f"a namespace cannot hold {name!r}: names must not start with an underscore")
        super().__setitem__(name, value)


class _Environment(ImmutableSandboxedEnvironment):
    intercepted_binops = frozenset(("*", "**", "%"))

    def __init__(self) -> None:
        extensions = [_Generation, "jinja2.ext.loopcontrols"]
        super().__init__(trim_blocks=True, lstrip_blocks=True, extensions=extensions, finalize=_bounded)
        self.filters |= {"tojson": _tojson, _BOUNDED: _bounded, _COUNTED: _count_step}
        self.filters |= {name: _checked(name, self.filters[name]) for name in _AMPLIFYING & self.filters.keys()}
        self.globals |= {
            "dict": _Dict(), "namespace": _Namespace, "raise_exception": _fail, "strftime_now": _strftime_now
        }  # fmt: skip
        del self.globals["lipsum"]  # generates unbounded random text

    def call(__self, __context: Context, __obj: Any, *args: Any, **kwargs: Any) -> Any:  # noqa: N805 - base signature
        method = getattr(__obj, "__wrapped__", __obj)  # the sandbox wraps str.format
        arguments = [*args, *(value for name, value in kwargs.items() if not name.startswith("_"))]
        _check_call(getattr(method, "__name__", ""), getattr(method, "__self__", None), list(map(_bounded, arguments)))
        return super().call(__context, __obj, *args, **kwargs)

    def call_binop(self, context: Context, operator: str, left: Any, right: Any) -> Any:
        _check_operator(operator, left, right)
        return super().call_binop(context, operator, left, right)


def _checked(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    injected = hasattr(function, "jinja_pass_arg")

    @wraps(function)
    def checked(*args: Any, **options: Any) -> Any:
        subject, *arguments = args[injected:]
        _check_call(name, subject, [*arguments, *options.values()])
        return function(*args, **options)

    return checked


@jinja2.pass_context
def _count_step(context: Context, _: None) -> None:
    next(context.parent[_STEPS])


def _steps(max_steps: int) -> Iterator[int]:
    yield from range(max_steps)
    raise LimitExceeded(f"the template takes more than {max_steps} steps")


def _strftime_now(pattern: str) -> str:
    return datetime.now().strftime(pattern)


def _tojson(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | str | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    encoder = json.JSONEncoder(ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)
    return "".join(_limited(encoder.iterencode(value), "JSON"))


# Sizes ---------------------------------------------------------------------------------------------------------------


def _fail(message: str) -> NoReturn:
    raise TemplateError(message)


def _check_size(size: int, label: str, max_size: int = MAX_SIZE) -> None:
    if size > max_size:
        raise LimitExceeded(f"{label} is larger than {max_size}")


def _limited(pieces: Iterable[str], label: str) -> Iterator[str]:
    size = 0
    for piece in pieces:
        size += len(piece)
        _check_size(size, label)
        yield piece


def _bounded(value: Any) -> Any:
    _check_size(_deep_size(value), "a value")
    return value


def _check_call(name: str, subject: Any, arguments: Sequence[Any]) -> None:
    """Reject a call whose result could be too large. ``subject`` is the receiver or the filtered value."""
    if name not in _AMPLIFYING:
        return
    if name == "format" and isinstance(subject, str):
        size = _format_width(subject, arguments)
    elif name == "replace" and isinstance(subject, str) and len(arguments) > 1:
        size = subject.count(str(arguments[0])) * len(str(arguments[1]))
    else:
        size = _length(subject) * max(map(_magnitude, arguments), default=0)
    _check_size(size, "the result of a call", MAX_RESULT_SIZE)


def _check_operator(operator: str, left: Any, right: Any) -> None:
    if operator == "%":
        if isinstance(left, str):
            _check_call("format", left, right if isinstance(right, tuple) else (right,))
    elif isinstance(left, int) and isinstance(right, int):
        bits = left.bit_length() * right if operator == "**" else left.bit_length() + right.bit_length()
        _check_size(bits if abs(left) > 1 else 0, "the bit length of an integer", MAX_BITS)
    else:
        value, times = (right, left) if isinstance(left, int) else (left, right)
        _check_size(_deep_size(value) * times if value and isinstance(times, int) else 0, "a value")


def _format_width(pattern: str, values: Sequence[Any]) -> int:
    """Return an upper bound on the padding and digits that a format string requests."""
    specs = ["".join(spec) for spec in _FORMAT.findall(pattern)]
    literal_width = sum(int(width) for spec in specs for width in re.findall(r"\d+", spec))
    max_width = max((abs(value) for value in values if isinstance(value, int)), default=0)
    return literal_width + max_width * sum("*" in spec or "{" in spec for spec in specs)


def _length(value: Any) -> int:
    if isinstance(value, Iterator):
        return _ITERATOR_LEN
    return len(value) if isinstance(value, str | bytes | list | tuple | dict | range) else 1


def _magnitude(value: Any) -> int:
    return abs(value) if isinstance(value, int) else _deep_size(value)


def _deep_size(value: Any) -> int:
    """Return a value's deep size in characters, counting repeated references. Stops once past MAX_SIZE."""
    stack = [value]
    size = 0
    while stack and size <= MAX_SIZE:
        item = stack.pop()
        if isinstance(item, str | bytes):
            size += len(item)
        elif isinstance(item, list | tuple | dict):
            size += _CONTAINER_SIZE + _ITEM_SIZE * len(item)
            stack += [*item, *item.values()] if isinstance(item, dict) else item
    return size

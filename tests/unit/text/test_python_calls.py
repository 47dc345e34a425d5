"""The arguments of a call in Python's syntax are what Python reads, or the call is text."""

import ast
import json
import warnings
from random import Random

import pytest

from tests.unit.text.tool_damage import Result, read, value_of
from tests.unit.text.tool_samples import canonical

TOOLS = {"f": {}}
CALLS = {"llama": "[f(x=%s)]", "lfm2": "<|tool_call_start|>[f(x=%s)]<|tool_call_end|>"}
every_family = pytest.mark.parametrize("family", CALLS)
LITERALS = [
    '"""x"""', "'''a\n'b' \"c\"'''", '""""a" b"""', '""', '""""""', '"""a\r\nb"""', '"""a), f(y=1)]"""',
    r'"\101\0\18\777"', r'"\a\b\f\v\t"', r'"\x41\u00e9\U0001F389"', r'"\N{BULLET}"', '"a\\\nb"', r'"\d+\/"', r'"\'"',
    '"a" "b"', "'a'\"b\"", '("a"\n "b")', r'r"C:\new" "\n"', r"R'\''", "u'a'", '["a" "b", "c"]', '{"a" "b": 1}',
    "(1)", "((1))", "(1,)", "()", "((1, 2))", "((1), (2,))", "([1])", '({"a": (None)})',
    "1_000", "0x1F", "0o17", "-0b11", "+1", "1.", ".5", "1e3", "0xe", "00", "1_0.5", "True",
]  # fmt: skip
NOT_LITERALS = [
    'b"x"', 'f"{x}"', '"a" f"b"', r'"C:\Users"', r'"\x4"', r'"\N{nothing}"', r'"\U00110000"', '"""x"',
    "{1, 2}", "{1: 2}", "{a: 1}", "1j", "007", "1__0", "1+1", "TRUE", "none", "nan", "...",
    '"a" + "b"', '"a".join("b")', '"a" if y else "b"', '"a" y="b"', '"a, y="b"', "1, x=2", "1, 2", "1), y=2",
]  # fmt: skip


def python_value(source):
    with warnings.catch_warnings(action="ignore"):  # unknown escapes are deprecated
        return json.loads(json.dumps(ast.literal_eval(source)))


def parse(family, source):
    text = CALLS[family] % source
    result = read(family, [text], TOOLS)
    assert read(family, text, TOOLS) == result, "one character at a time"
    return result


@every_family
@pytest.mark.parametrize("source", LITERALS)
def test_a_literal_is_read_as_python_reads_it(family, source):
    result = parse(family, source)
    values = [value_of(arguments) for _, arguments in result.calls]
    assert (result.text, canonical(values)) == ("", canonical([{"x": python_value(source)}]))


@every_family
@pytest.mark.parametrize("source", NOT_LITERALS)
def test_anything_else_is_text(family, source):
    assert parse(family, source) == Result(CALLS[family] % source, [], False)


@every_family
def test_random_source_is_never_read_differently(family):
    rng = Random(family)
    pieces = [*"\"\"\"'''\\\\()[],  r1079ax.-_\n", '"""', "'''", "u00e9", '"k":', "{", "}"]
    num_calls = 0
    for _ in range(3000):
        quote = rng.choice(("", "", '"', "'", '"""'))
        source = quote + "".join(rng.choices(pieces, k=rng.randrange(6))) + quote
        try:
            (keyword,) = parse_call(f"f(x={source})").keywords
            expected = python_value(keyword.value)
        except SyntaxError, ValueError, TypeError, AttributeError:
            continue
        calls = [value_of(arguments) for _, arguments in read(family, [CALLS[family] % source], TOOLS).calls]
        assert canonical(calls) in ("[]", canonical([{"x": expected}])), source
        num_calls += len(calls)
    assert num_calls > 500


def parse_call(source):
    with warnings.catch_warnings(action="ignore"):
        return ast.parse(source, mode="eval").body


@pytest.mark.parametrize("source", ['"say "hi" now"', '"say "hi""', "'it's'"])
def test_unescaped_quotes_are_read_only_for_the_family_that_is_trained_on_them(source):
    assert [value_of(arguments) for _, arguments in parse("lfm2", source).calls] == [{"x": source[1:-1]}]
    assert parse("llama", source).calls == []


@every_family
@pytest.mark.parametrize(
    "bad", ["f(x=y)", "f(1)", 'f(x="a)', "f(x=1", "f(x=[1)", f'f(x="{"a" * 999}", y=z)'], ids=range(6)
)
def test_a_bad_call_costs_no_other(family, bad):
    calls = parse(family, f'"a"), {bad}, f(x="b"').calls
    assert [value for _, arguments in calls if (value := value_of(arguments))] == [{"x": "a"}, {"x": "b"}]

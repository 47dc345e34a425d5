"""No call site builds an error in a way that garbles its message."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
PACKAGES = ("services/paceline", "clients/python/paceline_client")
CAUSE = re.compile(r"(str|repr|reason_of|short_message)\((error|cause)\)|error(\.strerror)?|type\(.*\)\.__name__")
NOT_A_NOUN_PHRASE = re.compile(r"f?['\"](it|must|expected|a supported value)\b")


def possible_values(node: ast.expr, scope: ast.AST) -> Iterator[ast.expr]:
    """Yield what an argument may be, looking through conditions and one assignment."""
    match node:
        case ast.IfExp(body=first, orelse=second) | ast.BinOp(left=first, right=second):
            yield from possible_values(first, scope)
            yield from possible_values(second, scope)
        case ast.BoolOp(values=values):
            for value in values:
                yield from possible_values(value, scope)
        case ast.Name(id="got" | "found" | "expected" as name):
            for statement in ast.walk(scope):
                if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == name:
                    yield from possible_values(statement.value, statement.value)
        case _:
            yield node


def is_own_words(node: ast.expr) -> bool:
    return isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str))


def faults_of(call: ast.Call, scope: ast.AST) -> Iterator[str]:
    arguments = {keyword.arg: keyword.value for keyword in call.keywords}
    name = getattr(call.func, "id", "")
    if "problem" in arguments:
        return
    required = {"InvalidRequest": {"expected", "got"}, "Unsupported": {"got"}}.get(name, set())
    if required - arguments.keys():
        yield "state the problem"
    if "got" not in arguments:
        return
    for value in possible_values(arguments["got"], scope):
        if is_own_words(value):
            yield "wrap your own words in Described"
        elif CAUSE.fullmatch(ast.unparse(value)):
            yield "put a cause in problem, and name a type with kind_of"
        elif required and ast.unparse(value) == "error.got":
            yield "pass an error on with renamed or with_hint"
    for value in possible_values(arguments["expected"], scope) if "expected" in arguments else ():
        if NOT_A_NOUN_PHRASE.match(ast.unparse(value)):
            yield "use problem, since this cannot follow 'expected'"


def faults_in(node: ast.AST, scope: ast.AST | None = None) -> Iterator[str]:
    if scope is None or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        scope = node
    if isinstance(node, ast.Call):
        yield from (f"{node.lineno}: {fault}" for fault in faults_of(node, scope))
    for child in ast.iter_child_nodes(node):
        yield from faults_in(child, scope)


@pytest.mark.parametrize("package", PACKAGES)
def test_no_call_site_garbles_its_message(package: str) -> None:
    sources = {path.relative_to(ROOT): path.read_text() for path in (ROOT / package).rglob("*.py")}
    relevant = {path: text for path, text in sources.items() if re.search("got=|InvalidRequest|Unsupported", text)}
    assert relevant
    faults = [f"{path}:{fault}" for path, text in relevant.items() for fault in faults_in(ast.parse(text))]
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    "source",
    [
        "Unsupported('messages', got='a chat')",
        "Unsupported('messages', hint='leave it out')",
        "Unsupported(error.field, got=error.got)",
        "got = f'{size} bytes'; InvalidRequest('body', expected='less', got=got)",
        "file.error(1, expected='JSON', got=excerpt or 'an empty file')",
        "InvalidRequest('file', expected='JSON', got=str(error))",
        "InvalidRequest('file', expected='an object', got=type(value).__name__)",
        "InvalidRequest('suffix', expected='it without echo', got=suffix)",
        "InvalidRequest('n', got=n)",
    ],
)
def test_each_kind_of_garbling_is_found(source: str) -> None:
    assert list(faults_in(ast.parse(source)))

"""A small interpreter for the integer formulas in prompt templates. It never calls `eval`."""

import ast
import operator
from collections.abc import Callable, Mapping
from math import gcd, isqrt

Value = int | bool

_BINARY: dict[type[ast.operator], Callable[[int, int], int]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: operator.pow,
}
_COMPARE: dict[type[ast.cmpop], Callable[[int, int], bool]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
}
_FUNCTIONS: dict[str, Callable[..., int]] = {"gcd": gcd, "isqrt": isqrt, "min": min, "max": max}


def evaluate(formula: str, numbers: Mapping[str, Value]) -> Value:
    """Evaluate a formula such as `a*b//2 + gcd(a, b)` or `a % b == 0 and a > b`.

    Only integers, the names in `numbers`, `+ - * // % **`, comparisons, `and`/`or`/`not`, gcd, isqrt, min and max are
    allowed. Anything else raises ValueError.
    """
    return _evaluate_node(ast.parse(formula.strip(), mode="eval").body, numbers)


def _evaluate_node(node: ast.expr, numbers: Mapping[str, Value]) -> Value:
    match node:
        case ast.Constant(value=int() as value):
            return value
        case ast.Name(id=name) if name in numbers:
            return numbers[name]
        case ast.Call(func=ast.Name(id=name), args=args) if name in _FUNCTIONS:
            return _FUNCTIONS[name](*(_evaluate_node(arg, numbers) for arg in args))
        case ast.Compare():
            return _compare(node, numbers)
    return _evaluate_operator(node, numbers)


def _evaluate_operator(node: ast.expr, numbers: Mapping[str, Value]) -> Value:
    match node:
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            return -_evaluate_node(operand, numbers)
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            return not _evaluate_node(operand, numbers)
        case ast.BinOp(left=left, op=op, right=right) if type(op) in _BINARY:
            return _BINARY[type(op)](_evaluate_node(left, numbers), _evaluate_node(right, numbers))
        case ast.BoolOp(op=op, values=values):
            return (all if isinstance(op, ast.And) else any)(_evaluate_node(part, numbers) for part in values)
    raise ValueError(f"not an integer formula: {ast.unparse(node)!r}")


def _compare(node: ast.Compare, numbers: Mapping[str, Value]) -> bool:
    values = [_evaluate_node(part, numbers) for part in (node.left, *node.comparators)]
    pairs = zip(node.ops, values, values[1:], strict=False)
    return all(_COMPARE[type(op)](left, right) for op, left, right in pairs)

"""Huge array bounds compile or are refused, with every supported llguidance."""

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import Grammar, GrammarKind
from paceline.engine.array_bounds import UNROLLS_ARRAYS, array_bound_error

from tests.unit.engine.test_native_tool_grammar import Constraint, vocabulary

HUGE = '{"type": "array", "maxItems": 2147483647}'
TOOLS = {"f": {"properties": {"a": {"type": "array", "items": {"type": "integer"}, "maxItems": 2**31 - 1}}}}


@pytest.mark.parametrize(
    ("source", "refused"),
    [
        ('{"maxItems": 10}', False),
        ('{"maxItems": 11}', True),
        ('{"maxItems": 1, "items": {"minItems"\n:11}}', True),
        (r'{"\u006Dax\u0049tem\u0073": 11}', True),
        (r'{"description": "\"maxItems\": 11", "maxLength": 11}', False),
    ],
)
def test_a_bound_is_found_in_any_spelling(source, refused):
    assert bool(array_bound_error(source, 10)) == refused


class TestHugeBounds:
    @pytest.mark.parametrize("family", ["json", "qwen3_coder"])
    def test_a_non_strict_tool_keeps_its_types(self, family):
        constraint = Constraint(family, TOOLS, required=True, strict=False)
        assert constraint.allows_call({"a": [1, 2]})
        assert not constraint.allows_call({"a": ["x"]})

    def test_a_strict_tool_is_enforced_or_refused_by_its_field(self):
        if UNROLLS_ARRAYS:
            with pytest.raises(InvalidRequest, match=r"tools\.0\.function\.parameters.*maxItems of 2147483647"):
                Constraint("json", TOOLS, required=True)
        else:
            assert Constraint("json", TOOLS, required=True).allows_call({"a": [1, 2]})

    @pytest.mark.parametrize(
        "grammar", [Grammar(GrammarKind.JSON_SCHEMA, HUGE), Grammar(GrammarKind.LARK, f"start: %json {HUGE}")]
    )
    def test_a_grammar_is_enforced_or_refused(self, grammar):
        codec, grammars = vocabulary("json", "plain")
        if UNROLLS_ARRAYS:
            with pytest.raises(InvalidRequest, match="maxItems of 2147483647"):
                grammars.state(grammar)
        else:
            tokens = codec.encode("[1]")
            assert grammars.state(grammar).num_valid_tokens(tokens) == len(tokens)

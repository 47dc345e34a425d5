"""The scorer that validates an answer against a JSON schema. It needs the ``eval`` extra."""

import re
from typing import Any

from jsonschema import Draft202012Validator, SchemaError
from jsonschema.validators import validator_for
from referencing import Registry, Resource
from referencing.exceptions import Unresolvable
from referencing.jsonschema import DRAFT202012

from paceline.common.runtime.strict_json import parse_json
from paceline.common.types.errors import Described, InvalidRequest
from paceline.scoring.scorers import Scorer

_CODE_BLOCK = re.compile(r"```(?:json)?(.*)```", re.DOTALL | re.IGNORECASE)


def schema_scorer(schema: Any, source: str = "schema") -> Scorer:
    """Return a scorer that gives 1 to an answer that is one valid JSON value, bare or as a Markdown code block.

    Raises InvalidRequest, naming ``source``, if the schema is invalid or refers to another document.
    """
    if not isinstance(schema, dict) or not isinstance(schema.get("$schema", ""), str):
        raise InvalidRequest(source, expected="a JSON schema that is an object", got=schema)
    validator_class = validator_for(schema, default=Draft202012Validator)
    registry: Registry[Any] = Registry()  # unlike the default registry, it never fetches a document
    try:
        validator_class.check_schema(schema)
        root = Resource.from_contents(schema, default_specification=DRAFT202012)
        _resolve_references(root, registry.resolver_with_root(root), source)
    except SchemaError as error:
        hint = f"at {error.json_path}: {error.message[:160]}"
        raise InvalidRequest(source, expected="a valid JSON schema", got=error.instance, hint=hint) from None
    except RecursionError:
        got = Described("one that is nested too deeply")
        raise InvalidRequest(source, expected="a valid JSON schema", got=got) from None
    validator = validator_class(schema, registry=registry)

    def score(answer: str, reference: str | None = None) -> float:
        block = _CODE_BLOCK.fullmatch(answer.strip())
        try:
            value = parse_json((block[1] if block else answer).encode(errors="replace"), "answer")
        except InvalidRequest:
            return 0.0
        return float(validator.is_valid(value))

    return score


def _resolve_references(resource: Resource[Any], resolver: Any, source: str) -> None:
    """The validator would find a broken reference only when an answer reaches it."""
    for keyword in ("$ref", "$dynamicRef"):
        if isinstance(resource.contents, dict) and isinstance(target := resource.contents.get(keyword), str):
            try:
                resolver.lookup(target)
            except Unresolvable, ValueError:
                hint = "other documents are not fetched; copy the definition into $defs"
                expected = f"a {keyword} to a part of this schema"
                raise InvalidRequest(source, expected=expected, got=target, hint=hint) from None
    for child in resource.subresources():
        _resolve_references(child, resolver.in_subresource(child), source)

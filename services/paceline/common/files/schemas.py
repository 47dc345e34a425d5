"""The reader of files that hold a JSON schema."""

import json
from pathlib import Path
from typing import Any

from paceline.common.files.json_document import json_object
from paceline.common.files.text import invalid_unicode, open_text
from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.json_schema import has_constraints, unwrap_schema

_EXPECTED = "a JSON schema"
_ANNOTATIONS = frozenset({"$comment", "$id", "$schema", "default", "description", "examples", "title", "x-guidance"})


def read_schema(path: Path, option: str) -> dict[str, Any]:
    """Return the file's schema without any API's wrapper. Raises InvalidRequest if the file holds anything else."""
    with open_text(path, option) as file:
        schema = True if file.head.strip() == "true" else unwrap_schema(json_object(file, _EXPECTED))
    if schema is True:
        return {}
    if schema is False:
        raise InvalidRequest(file.name, expected=_EXPECTED, got=Described("false"), hint="no output satisfies it")
    if invalid := invalid_unicode(json.dumps(schema, ensure_ascii=False)):
        raise InvalidRequest(file.name, expected="Unicode text", got=invalid[1], hint="save the file as UTF-8")
    if not has_constraints(schema) and not schema.keys() <= _ANNOTATIONS:
        hint = 'it would allow any JSON; describe the value with keywords such as "type" and "properties"'
        got = Described(f"an object with the keys {list(schema)}")
        raise InvalidRequest(file.name, expected=_EXPECTED, got=got, hint=hint)
    return dict(schema)

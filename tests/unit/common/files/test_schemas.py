"""Schema files are read in any encoding, and without an API's wrapper."""

import json

import pytest
from paceline.common.files.schemas import read_schema
from paceline.common.types.errors import InvalidRequest

SCHEMA = {"type": "string", "enum": ["Cork", "Dún Laoghaire"]}
NAMED = {"name": "port", "strict": True, "schema": SCHEMA}
WRAPPERS = {
    "named": NAMED,
    "bare": {"schema": SCHEMA},
    "with other members": NAMED | {"description": "A port", "version": 2},
    "response format": {"type": "json_schema", "json_schema": NAMED},
    "response format without a name": {"type": "json_schema", "json_schema": SCHEMA},
    "response format without a type": {"json_schema": NAMED},
    "request": {"response_format": {"type": "json_schema", "json_schema": NAMED}},
    "text format": {"format": {"type": "json_schema", **NAMED}},
    "tool": {"type": "function", "function": {"name": "port", "parameters": SCHEMA}},
    "Anthropic's tool": {"name": "port", "input_schema": SCHEMA},
}


@pytest.fixture
def read(tmp_path):
    def read(value, encoding="utf-8"):
        path = tmp_path / "schema.json"
        path.write_text(json.dumps(value, ensure_ascii=False, indent=2), encoding, newline="\r\n")
        return read_schema(path, "--schema")

    return read


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_unicode_encodings_are_read(read, encoding):
    assert read(SCHEMA, encoding) == SCHEMA


def test_another_encoding_is_refused(read):
    with pytest.raises(InvalidRequest, match=r"0xfa.*save the file as UTF-8"):
        read(SCHEMA, "cp1252")


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_wrappers_are_removed(read, wrapper):
    assert read(WRAPPERS[wrapper]) == SCHEMA


@pytest.mark.parametrize(
    "schema",
    [
        {},
        {"title": "Anything"},
        {"format": "date"},
        {"properties": {"name": SCHEMA, "schema": SCHEMA}},
        {"type": ["object"], "schema": SCHEMA},
        {"$ref": "#/schema", "schema": SCHEMA},
    ],
)
def test_a_schema_is_not_taken_for_a_wrapper(read, schema):
    assert read(schema) == schema


def test_true_allows_anything(read):
    assert read(True) == {}


@pytest.mark.parametrize(
    "value",
    [{"name": "port", "strict": True}, {"port": SCHEMA}, {"schema": json.dumps(SCHEMA)}, NAMED | {"parameters": {}}],
)
def test_an_object_that_constrains_nothing_is_refused(read, value):
    with pytest.raises(InvalidRequest, match="it would allow any JSON"):
        read(value)


def test_a_syntax_error_names_its_line(tmp_path):
    path = tmp_path / "schema.json"
    path.write_text('{\n  "type": "string"\n  "enum": ["Cork"]\n}')
    with pytest.raises(InvalidRequest, match="line 3: Expecting ','"):
        read_schema(path, "--schema")

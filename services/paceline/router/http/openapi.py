"""Generates ``/openapi.json`` from the request models, and ``/docs`` from that document."""

import re
from collections.abc import Mapping
from functools import cache
from html import escape
from importlib import metadata
from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

from paceline.router.http.anthropic import request as anthropic
from paceline.router.http.fields import CHAT_NEUTRAL, COMPLETION_NEUTRAL, IGNORED, NeutralValues
from paceline.router.http.requests import ChatBody, CompletionBody
from paceline.router.http.responses import request as responses
from paceline.router.http.tokenizer import DetokenizeBody, TokenizeBody

DOCS_CSP = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
_SCHEMA_REF = "#/components/schemas/"
_STYLE = """
:root{color-scheme:light dark;font:16px/1.5 system-ui,sans-serif}
body{max-width:60rem;margin:2rem auto;padding:0 1rem}
code{font-family:ui-monospace,monospace}
td,th{text-align:left;vertical-align:top;padding:.15rem 1rem .15rem 0}
"""

_POST_ROUTES: tuple[tuple[str, str, type[BaseModel], NeutralValues], ...] = (
    ("/v1/completions", "Create a text completion (OpenAI-compatible)", CompletionBody, COMPLETION_NEUTRAL),
    ("/v1/chat/completions", "Create a chat completion (OpenAI-compatible)", ChatBody, CHAT_NEUTRAL),
    ("/v1/responses", "Create a response (OpenAI-compatible)", responses.ResponseBody, responses.NEUTRAL),
    ("/v1/responses/input_tokens", "Count a response's prompt tokens", responses.ResponseBody, responses.NEUTRAL),
    ("/v1/messages", "Create a message (Anthropic-compatible)", anthropic.AnthropicBody, anthropic.NEUTRAL),
    ("/v1/messages/count_tokens", "Count a message's prompt tokens", anthropic.AnthropicBody, anthropic.NEUTRAL),
    ("/tokenize", "Convert a prompt or chat messages to token ids", TokenizeBody, {}),
    ("/detokenize", "Convert token ids to text", DetokenizeBody, {}),
)
_GET_ROUTES = (
    ("/v1/models", "List the served models"),
    ("/v1/models/{model}", "Get one model"),
    ("/v1/responses/{id}", "Get a stored response; DELETE removes it"),
    ("/v1/responses/{id}/input_items", "List a stored response's input"),
    ("/tokenizer_info", "Get the special tokens and the chat template"),
    ("/health", "Check readiness: 200 if a verifier is up, otherwise 503"),
    ("/load", "Get the number of running and waiting requests"),
    ("/version", "Get the Paceline version"),
)
_RESPONSES = {
    "200": {"description": "Success"},
    "default": {"description": "An error in the API's own format. error.message explains the cause."},
}


@cache
def openapi_document() -> dict[str, Any]:
    models: list[Any] = [(body_model, "validation") for _, _, body_model, _ in _POST_ROUTES]
    schemas = models_json_schema(models, ref_template=_SCHEMA_REF + "{model}")[1]["$defs"]
    chat_fields = schemas["ChatBody"]["properties"]
    for model, names in (("ResponseBody", responses.CHAT_PASSTHROUGH), ("AnthropicBody", anthropic.CHAT_PASSTHROUGH)):
        schemas[model]["properties"] |= {name: field for name, field in chat_fields.items() if name in names}
    paths: dict[str, Any] = {}
    for path, summary, body_model, neutral in _POST_ROUTES:
        fields = schemas[body_model.__name__]["properties"]
        for name, values in neutral.items():
            rejected = {"enum": list(values), "description": "Not implemented. Other values are rejected."}
            fields[name] = {"description": IGNORED[name]} if name in IGNORED else rejected
        content = {"application/json": {"schema": {"$ref": _SCHEMA_REF + body_model.__name__}}}
        body = {"required": True, "content": content}
        paths[path] = {"post": {"summary": summary, "requestBody": body, "responses": _RESPONSES}}
    for path, summary in _GET_ROUTES:
        listed = [
            {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
            for name in re.findall(r"{(\w+)}", path)
        ]
        parameters = {"parameters": listed} if listed else {}
        paths[path] = {"get": {"summary": summary, "responses": _RESPONSES} | parameters}
    return {
        "openapi": "3.1.0",
        "info": {"title": "Paceline", "version": metadata.version("paceline")},
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"key": {"type": "http", "scheme": "bearer"}}},
        "security": [{}, {"key": []}],
    }


@cache
def docs_html() -> str:
    document = openapi_document()
    parts = [f"<h1>Paceline {escape(document['info']['version'])}</h1>"]
    parts.append('<p>Machine-readable specification: <a href="openapi.json">openapi.json</a></p>')
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            parts.append(f"<h2><code>{method.upper()} {escape(path)}</code></h2><p>{escape(operation['summary'])}</p>")
            if "requestBody" in operation:
                schema = operation["requestBody"]["content"]["application/json"]["schema"]
                parts.append(_field_table(document["components"]["schemas"][schema["$ref"].removeprefix(_SCHEMA_REF)]))
    style = f"<style>{_STYLE}</style>"
    head = f'<!doctype html><html lang="en"><meta charset="utf-8"><title>Paceline: HTTP API</title>{style}'
    return head + "<body>" + "".join(parts)


def _field_table(schema: Mapping[str, Any]) -> str:
    rows = (
        f"<tr><td><code>{escape(name)}</code><td>{escape(_describe_type(field))}"
        for name, field in schema["properties"].items()
    )
    return "<table><tr><th>Field<th>Value" + "".join(rows) + "</table>"


def _describe_type(field: Mapping[str, Any]) -> str:
    if "enum" in field:
        return " or ".join("null" if value is None else str(value) for value in field["enum"])
    if "anyOf" in field:
        return " or ".join(_describe_type(option) for option in field["anyOf"])
    if "$ref" in field:
        return "object"
    return str(field.get("const", field.get("type", "any")))

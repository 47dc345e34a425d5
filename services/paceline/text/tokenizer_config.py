"""Reads the configuration and chat templates next to tokenizer.json, following transformers' rules."""

import json
from collections.abc import Mapping
from typing import Any

from paceline.common.types.errors import InvalidRequest, kind_of

CONFIG_FILE = "tokenizer_config.json"
SPECIAL_TOKENS_FILE = "special_tokens_map.json"
ADDED_TOKENS_FILE = "added_tokens.json"
TEMPLATE_FILE = "chat_template.jinja"
TEMPLATE_FOLDER = "additional_chat_templates/"
PROCESSOR_TEMPLATE_FILE = "chat_template.json"
DEFAULT_TEMPLATE = "default"  # template for chats without tools
TOOL_TEMPLATE = "tool_use"  # optional separate template for chats with tools
_MAX_ERROR_CHARS = 300


def chat_templates(files: Mapping[str, bytes]) -> dict[str, str]:
    """Return the chat templates by name. Standalone template files override the configuration."""
    named = {
        name.removeprefix(TEMPLATE_FOLDER).removesuffix(".jinja"): content.decode()
        for name, content in files.items()
        if name.startswith(TEMPLATE_FOLDER)
    }
    if TEMPLATE_FILE in files:
        named[DEFAULT_TEMPLATE] = files[TEMPLATE_FILE].decode()
    # Multimodal models often have a template only in the legacy processor file.
    entries = (read_object(files, name).get("chat_template") for name in (CONFIG_FILE, PROCESSOR_TEMPLATE_FILE))
    entry = named or next(filter(None, entries), {})
    if isinstance(entry, list):
        return {item["name"]: item["template"] for item in entry}
    return {DEFAULT_TEMPLATE: entry} if isinstance(entry, str) else dict(entry)


def with_bos(template: str, bos: str) -> str:
    """llama.cpp adds the BOS to chats too, so some templates for GGUF files lack it."""
    return template if "bos_token" in template or bos in template else "{{ bos_token }}" + template


def malformed_file_error(name: str, expected: str, error: Exception) -> InvalidRequest:
    problem = f"the file cannot be read as {expected}: {short_message(error)}"
    return InvalidRequest(name, problem=problem, hint="download the model's files again")


def short_message(error: Exception) -> str:
    """Return an error's message, truncated because it may quote an untrusted file or request."""
    return (str(error) or type(error).__name__)[:_MAX_ERROR_CHARS]


def read_object(files: Mapping[str, bytes], name: str) -> dict[str, Any]:
    """Parse a file as a JSON object, empty if the file is missing. Raises InvalidRequest if malformed."""
    try:
        value = json.loads(files.get(name, b"{}"))
    except ValueError as error:
        raise malformed_file_error(name, "JSON", error) from error
    if not isinstance(value, dict):
        raise InvalidRequest(name, expected="a JSON object", got=kind_of(value))
    return value

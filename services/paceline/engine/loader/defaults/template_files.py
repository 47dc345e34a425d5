"""Reads a chat template that the user provides."""

import os
from pathlib import Path

from paceline.common.files.text import display_name, invalid_unicode, open_text
from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.text.templates import CompiledTemplate
from paceline.text.tokenizer_config import CONFIG_FILE, DEFAULT_TEMPLATE, chat_templates

_MAX_TEMPLATE_BYTES = 4 << 20  # a tokenizer_config.json also lists the added tokens
_USE_JINJA = "use a Jinja template such as transformers reads, not one of Ollama's Go templates"


def load_template(given: str, option: str) -> str:
    """Return a chat template, given its path or, as in vLLM, its text. Raises InvalidRequest if it is unusable."""
    path = os.path.expanduser(given)
    is_inline = ("{{" in given or "{%" in given) and not os.path.exists(path)
    source = given if is_inline else _read(Path(path), option)
    name = "the template" if is_inline else display_name(path)
    if found := invalid_unicode(source):
        raise InvalidRequest(option, problem=f"{name} contains {found[1]}", hint="save it as UTF-8")
    try:
        CompiledTemplate(source)
    except Exception as error:  # compiling an untrusted template can raise anything
        line = f" in line {error.lineno}" if hasattr(error, "lineno") else ""
        problem = f"{name} has an error{line}: {reason_of(error)}"
        raise InvalidRequest(option, problem=problem, hint=_USE_JINJA) from error
    if "messages" not in source or "{" not in source:
        raise InvalidRequest(option, problem=f"{name} never reads `messages`", hint=_USE_JINJA)
    return source


def _read(path: Path, option: str) -> str:
    with open_text(path, option) as file:
        file.limit_size(_MAX_TEMPLATE_BYTES)
        text = "".join(file.chunks())
    if path.suffix.lower() != ".json" or invalid_unicode(text):
        return text
    # A JSON file would often compile as Jinja, and then give wrong prompts.
    try:
        return str(chat_templates({CONFIG_FILE: text.encode()})[DEFAULT_TEMPLATE])
    except (InvalidRequest, KeyError, TypeError, ValueError) as error:
        problem = f"{display_name(path)} is not a JSON object with a `chat_template`"
        raise InvalidRequest(option, problem=problem, hint="pass a .jinja file") from error

"""Applies the SYSTEM and MESSAGE lines of an Ollama model, by extending its chat template."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path

from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.engine.loader import ollama
from paceline.text.adaptation.opening import Opening
from paceline.text.chat import ChatTemplate
from paceline.text.tokenizer_config import DEFAULT_TEMPLATE, TEMPLATE_FILE, TEMPLATE_FOLDER, chat_templates

_Messages = list[dict[str, str]]
_Warn = Callable[[str], None]


def with_prompts(files: Mapping[str, bytes], manifest: Path, warn: _Warn) -> Mapping[str, bytes]:
    """Return tokenizer files whose chats begin as in Ollama. Raises InvalidRequest if a line cannot be read."""
    system = _read(manifest, "system", "SYSTEM", _parse_system)
    history = _read(manifest, "messages", "MESSAGE", _parse_history)
    if not system and not history:
        return files
    if ChatTemplate(files, {}).source is None:  # so every chat is refused
        warn("the Ollama model's SYSTEM and MESSAGE lines apply only to chats, which need --chat-template")
        return files
    preamble = Opening(tuple(system), tuple(history)).preamble
    extended = dict(files)
    for name, source in chat_templates(files).items():
        file = TEMPLATE_FILE if name == DEFAULT_TEMPLATE else f"{TEMPLATE_FOLDER}{name}.jinja"
        extended[file] = (preamble + source).encode()
    return extended


def check_template(manifest: Path, warn: _Warn) -> None:
    """Warn of a TEMPLATE line. A store does not tell the library's own from one that a user wrote."""
    if ollama.layer_blob(manifest, "template"):
        warn("the Ollama model's TEMPLATE is ignored; chats use its GGUF file's Jinja template, or --chat-template")


def _read(manifest: Path, layer: str, line: str, parse: Callable[[str], _Messages]) -> _Messages:
    try:
        blob = ollama.layer_blob(manifest, layer)
        return parse(blob.read_text(encoding="utf-8")) if blob else []
    except (InvalidRequest, OSError, ValueError, RecursionError) as error:
        problem = f"the Ollama model's {line} text cannot be read: {reason_of(error)}"
        raise InvalidRequest("model", problem=problem, hint="pull or create the model again") from error


def _parse_system(text: str) -> _Messages:
    return [{"role": "system", "content": text}] if text.strip() else []


def _parse_history(text: str) -> _Messages:
    listed = json.loads(text)
    if not isinstance(listed, list):
        raise ValueError("it is not a list of messages")
    return list(map(_parse_message, listed))


def _parse_message(message: object) -> dict[str, str]:
    match message:
        case {"role": "system" | "user" | "assistant" as role, "content": str(content)}:
            return {"role": role, "content": content.encode(errors="replace").decode()}
    raise ValueError("a message lacks its role or its content")

"""Applies the SYSTEM and MESSAGE lines of an Ollama model, by extending its chat template."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from string import Template

from paceline.engine.loader import ollama
from paceline.text.adaptation.probes import TOOL
from paceline.text.chat import ChatTemplate
from paceline.text.tokenizer_config import DEFAULT_TEMPLATE, TEMPLATE_FILE, TEMPLATE_FOLDER, chat_templates
from paceline.types.errors import InvalidRequest, reason_of
from paceline.types.requests import Toolbox

_Messages = list[dict[str, str]]
_Warn = Callable[[str], None]

_QUESTION = {"role": "user", "content": "Hello"}
_SPECIAL_TOKENS = {"bos_token": "<s>", "eos_token": "</s>"}  # any text will do for comparing two prompts
_PREAMBLE = Template(
    "{%- if messages and messages[0]['role'] in ['system', 'developer'] %}"
    "{%- set messages = messages[:1] + $history + messages[1:] %}"
    "{%- else %}"
    "{%- set messages = $opening + messages %}"
    "{%- endif %}\n"
)


def with_prompts(files: Mapping[str, bytes], manifest: Path, warn: _Warn) -> Mapping[str, bytes]:
    """Return tokenizer files whose chats begin as in Ollama. The model works without that, so faults are warnings."""
    system = _read(manifest, "system", "SYSTEM", _parse_system, warn)
    history = _read(manifest, "messages", "MESSAGE", _parse_history, warn)
    if not system and not history:
        return files
    lines = " and ".join(name for name, given in (("SYSTEM", system), ("MESSAGE", history)) if given)
    opening = [*system, *history]
    extended = _extended(files, opening, history) if ChatTemplate(files, {}).source else files
    if not _begins_with(opening, files, extended, None):
        warn(f"the Ollama model's {lines} text is ignored, because no chat template renders it; send it in requests")
        return files
    if not _begins_with(opening, files, extended, Toolbox(json.dumps([TOOL]))):
        warn(f"the Ollama model's {lines} text may be left out of requests that have tools; send it in those")
    return extended


def check_template(manifest: Path, warn: _Warn) -> None:
    """Warn of a TEMPLATE line. A store does not tell the library's own from one that a user wrote."""
    if ollama.layer_blob(manifest, "template"):
        warn("the Ollama model's TEMPLATE is ignored; chats use its GGUF file's Jinja template, or --chat-template")


def _read(manifest: Path, layer: str, line: str, parse: Callable[[str], _Messages], warn: _Warn) -> _Messages:
    try:
        blob = ollama.layer_blob(manifest, layer)
        return parse(blob.read_text(encoding="utf-8")) if blob else []
    except (InvalidRequest, OSError, ValueError, RecursionError) as error:
        warn(f"the Ollama model's {line} text is ignored: {reason_of(error)}")
        return []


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


def _extended(files: Mapping[str, bytes], opening: _Messages, history: _Messages) -> dict[str, bytes]:
    preamble = _PREAMBLE.substitute(opening=_literal(opening), history=_literal(history))
    extended = dict(files)
    for name, source in chat_templates(files).items():
        file = TEMPLATE_FILE if name == DEFAULT_TEMPLATE else f"{TEMPLATE_FOLDER}{name}.jinja"
        extended[file] = (preamble + source).encode()
    return extended


def _literal(messages: _Messages) -> str:
    """Write messages in Jinja. Punctuation is escaped, or it could end the string or pass for a format's marker."""
    items = []
    for message in messages:
        content = "".join(
            char if char.isalnum() or char == " " else f"\\U{ord(char):08x}" for char in message["content"]
        )
        items.append(f"{{'role': '{message['role']}', 'content': '{content}'}}")
    return f"[{', '.join(items)}]"


def _begins_with(
    opening: _Messages, files: Mapping[str, bytes], extended: Mapping[str, bytes], tools: Toolbox | None
) -> bool:
    """Whether the extended template gives the prompt of a request that has the opening messages itself."""
    try:
        wanted = ChatTemplate(files, _SPECIAL_TOKENS).render([*opening, _QUESTION], tools)
        return ChatTemplate(extended, _SPECIAL_TOKENS).render([_QUESTION], tools) == wanted
    except InvalidRequest:
        return False

"""Messages between triple quotes, as in Ollama."""

QUOTES = '"""'


def is_open_block(text: str) -> bool:
    """Whether more lines must follow. Quotes are counted, so that a block may contain a docstring of one line."""
    return text.lstrip().startswith(QUOTES) and text.count(QUOTES) % 2 == 1


def message_in(text: str) -> str:
    """Remove a block's quotes, and the blank space around a message. Several lines keep the first one's indentation."""
    bare = text.strip()
    if bare.startswith(QUOTES) and bare.endswith(QUOTES):
        text = bare.removeprefix(QUOTES).removesuffix(QUOTES)
    elif "\n" not in bare:
        return bare
    return text.rstrip().lstrip("\n")

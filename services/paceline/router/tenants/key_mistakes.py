"""Recognises entries of a keys file that are well-formed, but would make a guessable string an API key."""

import re

# ${NAME…}, $NAME, $(NAME), %NAME%, {{name}} and <name>
_PLACEHOLDER = re.compile(r".*\$\{\w.*\}.*|\$[A-Z_]+\d?|\$\(\w+\)|%[A-Z_]+%|\{\{.+\}\}|<[A-Za-z_-]+>")
_WORD = re.compile(r"[a-z]{1,20}|[A-Z]{1,20}|[a-z]{0,20}([A-Z][a-z]{2,20})+[A-Z]{0,3}")
_HEXADECIMAL = re.compile(r"[0-9a-fA-F-]{24,}")  # such as a UUID
_KEY_PREFIXES = ("sk", "pk")
_KEY_WORDS = ("key", "apikey", "token", "secret", "password")


def is_placeholder(key: str) -> bool:
    return _PLACEHOLDER.fullmatch(key[:512]) is not None


def looks_reversed(key: str, tenant: str) -> bool:
    """Whether the key reads like a name and the tenant like a key."""
    return _looks_like_name(key) and _looks_like_key(tenant)


def _parts(text: str) -> list[str]:
    return re.split(r"[._-]", text)


def _looks_like_name(text: str) -> bool:
    """Words and short numbers, such as ``northwind`` or ``team-42``, none of which says that it is a key."""
    if len(text) > 64 or re.search("secret|passw|key$", text.lower()) or _labelled_as_key(text):
        return False
    words = [re.sub(r"\d{1,4}$", "", part) for part in _parts(text)]
    return any(words) and all(_WORD.fullmatch(word) for word in words if word)


def _looks_like_key(text: str) -> bool:
    if len(text) < 8:
        return False
    labelled = _labelled_as_key(text) and (re.search(r"\d|secret", text.lower()) or text.startswith(_KEY_PREFIXES))
    return bool(labelled or _HEXADECIMAL.fullmatch(text)) or any(map(_looks_random, _parts(text)))


def _labelled_as_key(text: str) -> bool:
    words = re.findall(r"[a-z]+", text.lower())
    return bool(words) and (words[0] in _KEY_PREFIXES or any(word in _KEY_WORDS for word in words))


def _looks_random(part: str) -> bool:
    """Letters, digits and cases alternate more often than they do in a name."""
    runs = re.findall(r"\d+|[A-Z]?[a-z]{2,}|[a-z]|[A-Z]+", part)
    return len(part) >= 8 and len(runs) >= 4 and not _WORD.fullmatch(part)

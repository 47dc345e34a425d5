"""The YAML reader for all input. Unlike PyYAML's, it refuses a repeated key, which would drop the earlier value."""

from __future__ import annotations

from typing import Any

import yaml

from paceline.types.errors import quoted

_MERGE_TAG = "tag:yaml.org,2002:merge"


class YamlError(ValueError):
    """Invalid YAML. Gives line numbers without the lines themselves, which may hold passwords."""


def load_yaml(text: str, *, secret: bool = False) -> Any:
    """Parse one document. Raises YamlError.

    Args:
        secret: the keys are credentials. Errors quote nothing, and all scalars stay strings, even ``0123``.
    """
    try:
        loader = yaml.BaseLoader(text) if secret else yaml.SafeLoader(text)
        root = loader.get_single_node()
        if root is None:
            return None
        _require_unique_keys(root, secret=secret)
        return loader.construct_document(root)
    except YamlError:
        raise
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        position = f"line {mark.line + 1}, column {mark.column + 1}" if mark else "syntax error"
        problem = ", ".join(filter(None, (error.context, error.problem)))
        if (space := text.find("\N{NO-BREAK SPACE}")) >= 0:  # invisible, and common in text pasted from a web page
            position += f" (there is a no-break space on line {len(text[: space + 1].splitlines())})"
        raise YamlError(position if secret else f"{position}: {problem}") from None
    except RecursionError:
        raise YamlError("it is nested too deeply") from None
    except (yaml.YAMLError, ValueError) as error:  # a control character, or an impossible date
        raise YamlError(" ".join(str(error).split())) from None


def _require_unique_keys(root: yaml.Node, *, secret: bool) -> None:
    """Runs before ``<<`` merges are applied, since overriding a merged key is legitimate."""
    pending, visited = [root], set()
    while pending:
        node = pending.pop()
        if node in visited:  # an alias
            continue
        visited.add(node)
        if isinstance(node, yaml.SequenceNode):
            pending.extend(node.value)
        elif isinstance(node, yaml.MappingNode):
            _check_mapping(node, secret=secret)
            pending.extend(value for _, value in node.value)


def _check_mapping(mapping: yaml.MappingNode, *, secret: bool) -> None:
    lines: dict[str, int] = {}
    for key, _ in mapping.value:
        if isinstance(key, yaml.ScalarNode) and key.tag != _MERGE_TAG:
            line = key.start_mark.line + 1
            if key.value in lines:
                name = "a key" if secret else f"the key {quoted(key.value)}"
                raise YamlError(f"{name} on line {lines[key.value]} is repeated on line {line}; merge or remove one")
            lines[key.value] = line

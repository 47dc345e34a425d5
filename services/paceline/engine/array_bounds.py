"""Finds array bounds in JSON schemas that would exhaust the grammar compiler's memory.

Before 1.9, llguidance builds a rule for each item of a bounded array, and checks its size limit only afterwards. vLLM
pins such a version, and schema generators write ``"maxItems": 2147483647`` for an array without a bound.
"""

import re
from importlib.metadata import version

UNROLLS_ARRAYS = version("llguidance").startswith(("1.7.", "1.8."))
_ESCAPED_LETTER = re.compile(r"\\u00(49|6[1-9a-fA-F]|7[0-9aA])")
_BOUND = re.compile(r'"(minItems|maxItems)"\s*:\s*([0-9]{1,20})')


def array_bound_error(source: str, limit: int) -> str:
    """Describe the first bound above ``limit``, or return "". Scans text, because Lark grammars embed schemas."""
    unescaped = _ESCAPED_LETTER.sub(lambda match: chr(int(match[1], 16)), source)
    for keyword, count in _BOUND.findall(unescaped):
        if int(count) > limit:
            return f"{keyword} of {count} is too large; lower or remove it"
    return ""

"""Questions about a document of a given length: prose and code from the Python reference that ships with Python."""

from bisect import bisect_left
from collections.abc import Callable
from pydoc_data.topics import topics

from bench.speculation.pair.workload import Prompt

_TEXT = "\n\n".join(topics[name] for name in ("specialnames", "formatstrings", "import", "execmodel"))
_QUESTIONS = (
    "Summarise what this text says about exceptions.",
    "Explain to a beginner, in your own words, what happens when an exception is not handled.",
    "Write a Python example of the exception handling that this text describes. Give only code.",
    "Write five quiz questions about the last section.",
    "Why should a program not rely on exception messages? Answer in detail.",
    "Compare this model of error handling with returning error codes.",
)
NUM_QUESTIONS = len(_QUESTIONS)


def questions(num_tokens: int, count_tokens: Callable[[str], int]) -> list[Prompt]:
    """Return prompts that share a document, the first of ``num_tokens``. Documents of all lengths end alike."""

    def text(num_characters: int, question: str = _QUESTIONS[0]) -> str:
        return f"{_TEXT[len(_TEXT) - num_characters :]}\n\n{question}"

    length = bisect_left(range(len(_TEXT)), num_tokens, key=lambda size: count_tokens(text(size)))
    if length == len(_TEXT):
        raise ValueError(f"expected a prompt of fewer than {count_tokens(text(length))} tokens, got {num_tokens}")
    return [Prompt("document", text(length, question), thinking=False) for question in _QUESTIONS]

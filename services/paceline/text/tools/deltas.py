"""Collects what the tool-call parser finds, as deltas."""

from paceline.common.types.chat import ParsedArguments, ParsedCall, ParsedText, ToolDelta


class Deltas:
    """The text and the calls of one output. Adjacent pieces of the same kind become one delta."""

    def __init__(self) -> None:
        self.num_calls = 0
        self.in_arguments = False  # the latest call's arguments have begun and not ended
        self._has_text = False
        self._deltas: list[ToolDelta] = []
        self._current_call: int | None = None  # the call that the pieces belong to, or None for text
        self._pieces: list[str] = []

    def add_text(self, text: str) -> None:
        if self._current_call is not None:
            self._flush()
            self._current_call = None
            if self._has_text and not text[0].isspace():
                self._pieces.append("\n")  # the whitespace on both sides of the calls was dropped
        self._has_text = True
        self._pieces.append(text)

    def start_call(self, name: str) -> None:
        self._flush()
        self._current_call = self.num_calls
        self._deltas.append(ParsedCall(self.num_calls, name))
        self.num_calls += 1
        self.in_arguments = True

    def add_arguments(self, text: str) -> None:
        self._pieces.append(text)

    def drain(self) -> list[ToolDelta]:
        self._flush()
        deltas, self._deltas = self._deltas, []
        return deltas

    def _flush(self) -> None:
        if text := "".join(self._pieces):
            call = self._current_call
            self._deltas.append(ParsedText(text) if call is None else ParsedArguments(call, text))
        self._pieces = []

"""Applies a chat's stop strings to its answer, and not to its reasoning or to the markers around them."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import AnswerStops
from paceline.text.reasoning import MARKERS, Block, ReasoningMarkers, has_tag
from paceline.text.reasoning_splitter import Kind, Part, ReasoningSplitter
from paceline.text.stop_strings import NO_TOKEN, StopMatcher


def is_for_answer(stop: str, markers: ReasoningMarkers, special: Collection[str], defaults: Collection[str]) -> bool:
    """Return False for a stop string that marks the structure of a turn, and so applies to the whole output.

    Args:
        special: The names of special tokens.
        defaults: The model's own stop strings.
    """
    structure = (markers.start, markers.end, *markers.tags, *special)
    return not (any(marker in stop for marker in structure) or (stop in defaults and has_tag(stop)))


class AnswerStopMatcher(StopMatcher):
    """Finds the stop strings of ``answer`` only in the content, and the others anywhere.

    Both searches see every token. Text is emitted once neither can cut it.

    Args:
        is_shown: Whether a token has text in the output.

    Raises:
        InvalidRequest: The reasoning format or its state is unknown.
    """

    __slots__ = ("_answer", "_buffer", "_cleared", "_is_shown", "_num_emitted", "_splitter", "_tags")

    def __init__(
        self,
        stops: Sequence[str],
        skipped: Sequence[str],
        answer: AnswerStops,
        is_shown: Callable[[int], bool],
        *,
        include_stop: bool,
    ) -> None:
        super().__init__([stop for stop in stops if stop not in answer.stop], skipped, include_stop=include_stop)
        if answer.reasoning_format not in MARKERS or answer.block not in Block.__members__:
            got = [answer.reasoning_format, answer.block]
            raise InvalidRequest("answer_stops", expected="a known reasoning format and state", got=got)
        token_ids = dict(answer.token_ids)
        markers = replace(MARKERS[answer.reasoning_format], start=answer.start, end=answer.end, token_ids=token_ids)
        hidden = [tag for tag, token in token_ids.items() if not is_shown(token)]
        self._splitter = ReasoningSplitter(markers, Block[answer.block], hidden)
        self._tags = {token: tag for tag, token in token_ids.items()}
        self._answer = StopMatcher(answer.stop, include_stop=include_stop)
        self._is_shown = is_shown
        self._buffer = ""  # the text after the emitted characters
        self._num_emitted = 0
        self._cleared = (0, 0)  # the characters that the search of the whole output, and that of the answer, let pass

    def feed(self, text: str, token: int = NO_TOKEN) -> str:
        whole, text = super().feed(text), self._visible(text)
        self._buffer += text
        tag = self._tags.get(token, "")
        if tag and self._is_shown(token) and not text.endswith(tag):
            tag = ""
        return self._advance(whole, self._splitter.feed(text.removesuffix(tag), tag))

    def flush(self) -> str:
        return self._emit(self._num_emitted + len(self._buffer))

    def finish(self, text: str) -> str:
        text = self.feed(text)
        if self.stopped_by is None:
            text += self._advance("", self._splitter.finish())
        return text if self.stopped_by else text + self.flush()

    def _advance(self, whole: str, parts: Sequence[Part]) -> str:
        in_whole, in_answer = self._cleared
        in_whole += len(whole)
        for kind, text in parts:
            if self._answer.stopped_by is None:
                in_answer += len(self._answer.feed(text) if kind is Kind.CONTENT else self._answer.flush() + text)
        self._cleared = in_whole, in_answer
        if self._answer.stopped_by and (self.stopped_by is None or in_answer < in_whole):
            self.stopped_by = self._answer.stopped_by
            return self._emit(in_answer)
        return self._emit(in_whole if self.stopped_by else min(in_whole, in_answer))

    def _emit(self, end: int) -> str:
        length = max(0, end - self._num_emitted)
        text, self._buffer = self._buffer[:length], self._buffer[length:]
        self._num_emitted += length
        return text

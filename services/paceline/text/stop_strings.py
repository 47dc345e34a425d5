"""Finds stop strings in streamed output, including those that contain special tokens."""

from collections.abc import Sequence

NO_TOKEN = -1
_FIRST_PLACEHOLDER = 0xD800  # surrogates never occur in decoded text


class StopMatcher:
    """Finds the first stop string in streamed text and emits the text before it.

    The text ends at the first character that completes a stop string; if it completes several, the longest wins. The
    result does not depend on how the text is chunked.

    Invariant: ``held`` is the longest suffix of the text so far that is a proper prefix of a stop string, so emitted
    text is never part of one, unless it was released.

    Args:
        skipped: The special tokens that occur in the stop strings but are left out of the text. Each is matched as one
            placeholder character, so that a stop string such as "end" does not match a part of its name.
        include_stop: Emit the stop string too. Nothing then has to be held back.
    """

    __slots__ = ("_held", "_include_stop", "_longest", "_num_released", "_placeholders", "_stops", "stopped_by")

    def __init__(self, stops: Sequence[str], skipped: Sequence[str] = (), *, include_stop: bool = False) -> None:
        assert all(stops), f"an empty stop string would end every output immediately: {stops!r}"
        names = sorted(skipped, key=len, reverse=True)
        self._placeholders = {name: chr(_FIRST_PLACEHOLDER + index) for index, name in enumerate(names)}
        # A model may also spell a special token's name with ordinary tokens.
        forms = {form: stop for stop in stops for form in (stop, self._with_placeholders(stop))}
        # Longest first: of the stop strings that end at the same character, the first one found counts.
        self._stops = dict(sorted(forms.items(), key=lambda item: -len(item[0])))
        self._longest = max(map(len, stops), default=0)
        self._include_stop = include_stop
        self._held = ""
        self._num_released = 0  # leading characters of ``held`` that have been emitted
        self.stopped_by: str | None = None

    @property
    def held(self) -> str:
        return self._held

    def feed(self, text: str, token: int = NO_TOKEN) -> str:
        """Append text and return the part now known to precede any stop string. Sets ``stopped_by`` on a match.

        Args:
            token: The token that the text is from. It may be left out unless it is a marker of the reasoning.
        """
        assert self.stopped_by is None, f"text after the stop string {self.stopped_by!r}"
        if not self._stops:
            return text
        text = self._held + text
        found = self._first_match(text)
        if found is not None:
            end, form = found
            self.stopped_by = self._stops[form]
            self._held = ""
            return self._visible(text[self._num_released : end if self._include_stop else end - len(form)])
        end = len(text) - self._partial_match_len(text)
        emitted = self._visible(text[self._num_released : end])
        self._held = text[end:]
        self._num_released = max(0, self._num_released - end)
        return emitted + self._release() if self._include_stop else emitted

    def placeholder(self, name: str) -> str:
        """Return the text to feed for a special token that is skipped. It is never emitted."""
        return self._placeholders.get(name, "")

    def flush(self) -> str:
        """Release the held text. If the output goes on, it can still complete a stop string that began there."""
        return self._release()

    def finish(self, text: str) -> str:
        """Append the last text of the output, and return all that precedes any stop string."""
        return self.feed(text) + self.flush()

    def _release(self) -> str:
        text, self._num_released = self._held[self._num_released :], len(self._held)
        return self._visible(text)

    def _with_placeholders(self, stop: str) -> str:
        for name, placeholder in self._placeholders.items():
            stop = stop.replace(name, placeholder)
        return stop

    def _visible(self, text: str) -> str:
        for placeholder in self._placeholders.values():
            text = text.replace(placeholder, "")
        return text

    def _first_match(self, text: str) -> tuple[int, str] | None:
        ends = [(text.find(stop) + len(stop), stop) for stop in self._stops if stop in text]
        return min(ends, key=lambda found: found[0], default=None)

    def _partial_match_len(self, text: str) -> int:
        """Length of the longest suffix that is a proper prefix of a stop string."""
        for length in range(min(self._longest - 1, len(text)), 0, -1):
            suffix = text[-length:]
            if any(stop.startswith(suffix) for stop in self._stops):
                return length
        return 0

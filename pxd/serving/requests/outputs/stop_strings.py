"""Finds stop strings in streamed text."""

from collections.abc import Sequence


class StopMatcher:
    """Passes text on up to the first occurrence of a stop string.

    Text that may begin a stop string is held back until that is certain. If several stop strings
    occur, the earliest one counts. Empty stop strings are ignored.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = tuple(stop for stop in stops if stop)
        self._pending_text = ""
        self.matched_stop = ""
        """The stop string that ended the text; empty until one does."""

    def add(self, text: str) -> tuple[str, bool]:
        """Return the text that is safe to emit, and whether a stop string has ended the text."""
        if self.matched_stop:
            return "", True
        self._pending_text += text
        matches = self._find_stops(self._pending_text)
        partial_start = self._find_partial_match()
        # A match has to wait if a partial match that begins earlier may still complete.
        if any(start <= partial_start for start, _ in matches):
            end, self.matched_stop = min(matches)
            safe_text = self._pending_text[:end]
            self._pending_text = ""
            return safe_text, True
        safe_text = self._pending_text[:partial_start]
        self._pending_text = self._pending_text[partial_start:]
        return safe_text, False

    def finish(self) -> str:
        """Return the text that was held back, up to a stop string in it; the text has ended."""
        pending_text = self._pending_text
        self._pending_text = ""
        matches = self._find_stops(pending_text)
        if not matches:
            return pending_text
        end, self.matched_stop = min(matches)
        return pending_text[:end]

    def _find_stops(self, text: str) -> list[tuple[int, str]]:
        """Return (first index, stop string) for each stop string in `text`."""
        return [(text.index(stop), stop) for stop in self._stops if stop in text]

    def _find_partial_match(self) -> int:
        """Return where the first partial match in the held text begins, or the text's length."""
        longest = max((len(stop) for stop in self._stops), default=1)
        for index in range(max(0, len(self._pending_text) - longest + 1), len(self._pending_text)):
            rest = self._pending_text[index:]
            if any(len(rest) < len(stop) and stop.startswith(rest) for stop in self._stops):
                return index
        return len(self._pending_text)

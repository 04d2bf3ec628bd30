"""Finds stop strings in streamed text."""

from collections.abc import Sequence


class StopMatcher:
    """Passes text on up to the first occurrence of a stop string.

    Text that may begin a stop string is held back until that is certain. If several stop strings
    occur, the earliest one counts. Empty stop strings are ignored.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = tuple(stop for stop in stops if stop)
        self._held = ""
        self.found = ""
        """The stop string that ended the text."""

    def add(self, text: str) -> tuple[str, bool]:
        """Return (certain text, whether a stop string was found). Later text is dropped."""
        if self.found:
            return "", True
        self._held += text
        matches = [(at, stop) for stop in self._stops if (at := self._held.find(stop)) >= 0]
        first_open = self._first_open()
        if matches and min(matches)[0] <= first_open:
            end, self.found = min(matches)
            certain, self._held = self._held[:end], ""
            return certain, True
        certain, self._held = self._held[:first_open], self._held[first_open:]
        return certain, False

    def finish(self) -> str:
        """Return the text that was held back, up to a stop string in it; the text has ended."""
        held, self._held = self._held, ""
        matches = [index for stop in self._stops if (index := held.find(stop)) >= 0]
        return held[: min(matches)] if matches else held

    def _first_open(self) -> int:
        """Where the first possible beginning of an unfinished stop string is."""
        longest = max((len(stop) for stop in self._stops), default=1)
        for index in range(max(0, len(self._held) - longest + 1), len(self._held)):
            rest = self._held[index:]
            if any(len(rest) < len(stop) and stop.startswith(rest) for stop in self._stops):
                return index
        return len(self._held)

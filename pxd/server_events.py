"""Parses a stream of server-sent events, as the servers of language models write them.

Those put each event's JSON on one line, so a line is all that a caller needs. Comments count too,
which the libraries for this format drop: pxd reports a request's wait in them.
"""

from collections.abc import Iterator
from typing import NamedTuple

DONE = b"[DONE]"
"""The data that ends a stream in OpenAI's API."""


class EventTooLong(ValueError):
    """A line has exceeded the parser's limit."""


class Field(NamedTuple):
    name: bytes
    """Usually b"data". It is empty for a comment."""
    value: bytes


class EventParser:
    """Takes the stream in pieces of any size, and keeps at most `max_bytes` of a line."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._line = bytearray()

    def feed(self, piece: bytes) -> Iterator[Field]:
        """Yield the fields with a value that `piece` completes. Raises `EventTooLong`."""
        *ends, rest = piece.split(b"\n")
        for end in ends:
            name, _, value = (bytes(self._line) + end).partition(b":")
            self._line.clear()
            if value := value.strip():
                yield Field(name, value)
        self._line += rest
        if len(self._line) > self._max_bytes:
            raise EventTooLong(f"an event of more than {self._max_bytes:,} bytes")

"""Tracks which requests of a job have a result, and which to send next.

The lists are in a temporary SQLite database, which spills to a file without a name. So a job's
memory does not grow with its input, and a kill leaves nothing behind.
"""

import hashlib
import sqlite3
from typing import NamedTuple

from pxd.cli.commands.batch.requests_file import BatchRequest, LineLocation
from pxd.cli.commands.batch.results_file import Result

MAX_KEPT_FAILURES = 5

_SCHEMA = """
    PRAGMA journal_mode = OFF;
    CREATE TABLE requests (
        line INTEGER PRIMARY KEY, offset INTEGER, size INTEGER, id TEXT, custom_id BLOB UNIQUE,
        model TEXT, prefix_key BLOB, is_done INTEGER DEFAULT 0
    );
    CREATE TABLE queue (
        model TEXT, position INTEGER, line INTEGER, num_failures INTEGER,
        PRIMARY KEY (model, position)
    ) WITHOUT ROWID;
"""


class Entry(NamedTuple):
    """A request that is to be sent."""

    location: LineLocation
    id: str
    model: str
    num_failures: int


class KnownRequest(NamedTuple):
    line: int
    id: str
    is_done: bool


class Ledger:
    """`add` all requests, `record` the earlier results, and `build_queue`. Then `take` each one,
    and either `record` its result or `put_back`. Every method may raise `sqlite3.Error`."""

    def __init__(self) -> None:
        self.num_requests = 0
        self.num_done = 0
        self.num_failed = 0
        self.first_failures: list[tuple[int, str]] = []
        """The input's line and the message of the first few."""
        self.has_one_model = True
        self._database = sqlite3.connect("")
        self._database.executescript(_SCHEMA)
        self._last_position = 0
        self._model = ""
        """The queue is served from this model on, so that the cluster need not swap models."""

    def close(self) -> None:
        self._database.close()

    @property
    def num_left(self) -> int:
        return self.num_requests - self.num_done

    def find(self, custom_id: str) -> KnownRequest | None:
        query = "SELECT line, id, is_done FROM requests WHERE custom_id = ?"
        row = self._database.execute(query, (_hash(custom_id),)).fetchone()
        return KnownRequest(*row) if row else None

    def add(self, location: LineLocation, request: BatchRequest) -> None:
        """Add a request whose `custom_id` is new."""
        self._database.execute(
            "INSERT INTO requests VALUES (?, ?, ?, ?, ?, ?, ?, 0)",
            (*location, request.id, _hash(request.custom_id), request.model, request.prefix_key),
        )
        self.num_requests += 1

    def record(self, line: int, result: Result) -> None:
        """Note that the request on the input's `line` has its result in the output."""
        self._database.execute("UPDATE requests SET is_done = 1 WHERE line = ?", (line,))
        self.num_done += 1
        if result.error:
            self.num_failed += 1
            if len(self.first_failures) < MAX_KEPT_FAILURES:
                self.first_failures.append((line, result.error.message))

    def build_queue(self) -> None:
        """Order the requests without a result by their model, and then by their prefix."""
        self._database.execute(
            "INSERT INTO queue SELECT model, row_number() OVER (ORDER BY prefix_key, line), line, 0"
            " FROM requests WHERE NOT is_done"
        )
        self._last_position = self.num_requests
        query = "SELECT min(model) = max(model) FROM requests"
        self.has_one_model = bool(self._database.execute(query).fetchone()[0])

    def take(self) -> Entry | None:
        """Remove the next request from the queue; None if it is empty."""
        query = (
            "SELECT queue.model, position, num_failures, id, line, offset, size"
            " FROM queue JOIN requests USING (line)"
            " WHERE queue.model >= ? ORDER BY queue.model, position LIMIT 1"
        )
        for first_model in (self._model, ""):
            if row := self._database.execute(query, (first_model,)).fetchone():
                self._model, position, num_failures, request_id, *location = row
                self._database.execute(
                    "DELETE FROM queue WHERE model = ? AND position = ?", (self._model, position)
                )
                return Entry(LineLocation(*location), request_id, self._model, num_failures)
        return None

    def put_back(self, entry: Entry) -> None:
        """Queue a request again, last, so that one which is always refused holds up no other."""
        self._last_position += 1
        self._database.execute(
            "INSERT INTO queue VALUES (?, ?, ?, ?)",
            (entry.model, self._last_position, entry.location.number, entry.num_failures),
        )

    def postpone_model(self, model: str) -> None:
        """Go on with the other models' requests, if it is the turn of this one's."""
        if model == self._model:
            self._model += "\x01"  # This sorts directly after it.


def _hash(custom_id: str) -> bytes:
    """An id may be of any length."""
    return hashlib.sha256(custom_id.encode()).digest()[:16]

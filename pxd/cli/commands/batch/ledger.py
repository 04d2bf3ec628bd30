"""Tracks which requests of a job have a result, and which to send next.

The lists are in a temporary SQLite database, which spills to a file without a name. So a job's
memory does not grow with its input, and a kill leaves nothing behind.
"""

import hashlib
import math
import sqlite3
from contextlib import closing
from itertools import islice
from typing import Any, NamedTuple

from pxd.cli.commands.batch.requests_file import BatchRequest, CustomId, LineLocation
from pxd.cli.commands.batch.results_file import Answer, Result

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
_SELECT_QUEUED = (
    "SELECT queue.model, position, num_failures, id, line, offset, size"
    " FROM queue JOIN requests USING (line)"
)


class Entry(NamedTuple):
    """A request that is to be sent."""

    location: LineLocation
    id: str
    model: str
    num_failures: int
    """How often it has failed in a way that may have been a machine's fault."""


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
        self.num_cut_off = 0
        self.first_failures: list[tuple[int, str]] = []
        """The input's line and the message of the first few."""
        self.has_one_model = True
        self.served_names: dict[str, str] = {}
        """The model that has first answered, also in an earlier run, by `Entry.model`."""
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

    def find(self, custom_id: CustomId) -> KnownRequest | None:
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

    def record(self, line: int, result: Result, answer: Answer) -> None:
        """Note that the request on the input's `line` has its result in the output."""
        self._database.execute("UPDATE requests SET is_done = 1 WHERE line = ?", (line,))
        self.num_done += 1
        if result.error:
            self.num_failed += 1
            if len(self.first_failures) < MAX_KEPT_FAILURES:
                self.first_failures.append((line, result.error.message))
        else:
            self.num_cut_off += answer.is_cut_off
            query = "SELECT model FROM requests WHERE line = ?"
            [model] = self._database.execute(query, (line,)).fetchone()
            self.served_names.setdefault(model, answer.model)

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
        query = f"{_SELECT_QUEUED} WHERE queue.model >= ? ORDER BY queue.model, position LIMIT 1"
        for first_model in (self._model, ""):
            if row := self._database.execute(query, (first_model,)).fetchone():
                self._model = row[0]
                return self._remove(row)
        return None

    def take_sample(self, count: int) -> list[Entry]:
        """Remove up to `count` requests from all over the queue, including its last one."""
        [length] = self._database.execute("SELECT count(*) FROM queue").fetchone()
        query = f"{_SELECT_QUEUED} ORDER BY queue.model DESC, position DESC"
        with closing(self._database.execute(query)) as cursor:
            rows = list(islice(cursor, 0, None, max(1, math.ceil(length / count))))
        return [self._remove(row) for row in rows]

    def _remove(self, row: Any) -> Entry:
        model, position, num_failures, request_id, *location = row
        query = "DELETE FROM queue WHERE model = ? AND position = ?"
        self._database.execute(query, (model, position))
        return Entry(LineLocation(*location), request_id, model, num_failures)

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


def _hash(custom_id: CustomId) -> bytes:
    """An id may be of any length. 7 and "7" are the same, as they are for a spreadsheet."""
    text = custom_id if isinstance(custom_id, str) else str(int(custom_id))
    return hashlib.sha256(text.encode()).digest()[:16]

"""Decides whether a job has a mistake that all its requests share. It does no I/O.

The first results prove little. Errors return faster than answers, and the queue is sorted, so a
table's empty rows are sent together. A job that has only had one error therefore sends a sample
from all over its queue, and nothing else. It stops if these requests, and all that were in flight,
get that error too.
"""

import re

from pxd.cli.commands.batch.results_file import ResultError
from pxd.views.messages import first_line

MIN_ERRORS = 8
SAMPLE_SIZE = 16
_NUMBERS = re.compile(r"\d+")


class FalseStart:
    def __init__(self, *, has_results: bool) -> None:
        """A job that `has_results` from an earlier run is continued on purpose."""
        self.num_errors = 0
        self.message = ""
        """The first error's message."""
        self._kind: tuple[str, str] | None = None
        self._is_ruled_out = has_results

    @property
    def is_suspected(self) -> bool:
        return self.num_errors >= MIN_ERRORS and not self._is_ruled_out

    def on_response(self, error: ResultError | None) -> None:
        if error is None or self._is_ruled_out:
            self._is_ruled_out = True
            return
        # Such as the length of a prompt that is too long.
        kind = error.code, _NUMBERS.sub("", first_line(error.message))
        self._kind = self._kind or kind
        self._is_ruled_out = kind != self._kind
        self.message = self.message or error.message
        self.num_errors += 1

    def on_refusal(self) -> None:
        """Note a request that has to wait, or that a machine has failed. It may be a good one."""
        self._is_ruled_out |= self.is_suspected

"""Sends the requests that a job has left, and writes each result as it arrives."""

from collections import deque

import trio

from pxd.api_types.inference import MAX_BODY
from pxd.api_types.status import ClusterStatus, Progress
from pxd.cli.commands.batch.ledger import Entry, Ledger
from pxd.cli.commands.batch.node_client import NodeClient, Outcome, Unavailable
from pxd.cli.commands.batch.requests_file import RequestsFile
from pxd.cli.commands.batch.results_file import ResultsFile
from pxd.cli.commands.batch.window import SendWindow
from pxd.cli.options import CommandError
from pxd.cli.progress import ProgressCallback
from pxd.views.formats import format_duration
from pxd.views.messages import first_line

MAX_ATTEMPTS = 3
"""How often a request may fail on the node, with a 500 or 502, before that is its result."""
MAX_BYTES_IN_FLIGHT = MAX_BODY
FIRST_CONTACT_S = 5.0
"""An address that has never responded is probably wrong, and is given up on so soon."""
POLL_INTERVAL_S = 1.0
STEADY_POLL_INTERVAL_S = 4.0
"""A status takes the node's time, so a job asks less often while its window fits."""
RATE_SAMPLES = 900
"""The time left follows from the results of this many `POLL_INTERVAL_S`."""


class Job:
    """One run of `pxd batch`. Cancelling it loses only the requests in flight."""

    def __init__(
        self, requests: RequestsFile, results: ResultsFile, ledger: Ledger, max_outage_s: float
    ) -> None:
        self.input_tokens = 0
        self.output_tokens = 0
        self._requests = requests
        self._results = results
        self._ledger = ledger
        self._max_outage_s = max_outage_s
        self._window = SendWindow()
        self._in_flight: set[Entry] = set()
        self._bytes_in_flight = 0
        self._changed = trio.Event()
        self._served_names: dict[str, str] = {}
        """The cluster's name of each model that has answered, by the name in the requests."""
        self._obstacle = ""
        """Why the job waits; empty if it does not."""
        self._loading = ""
        """The progress of a model that the job may be waiting for."""

    async def run(self, client: NodeClient, show: ProgressCallback) -> None:
        """Run until every request has a result. Raises a group with `CommandError`s."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poll_status, client)
            nursery.start_soon(self._show_progress, show)
            while self._ledger.num_left:
                self._changed = trio.Event()
                while trio.current_time() < self._window.paused_until:
                    await trio.sleep_until(self._window.paused_until)
                if self._has_room() and (entry := self._ledger.take()):
                    self._in_flight.add(entry)
                    self._bytes_in_flight += entry.location.size
                    nursery.start_soon(self._send, client, entry)
                else:
                    await self._changed.wait()
            nursery.cancel_scope.cancel()

    def _has_room(self) -> bool:
        is_within_window = len(self._in_flight) < self._window.size
        return is_within_window and self._bytes_in_flight < MAX_BYTES_IN_FLIGHT

    async def _send(self, client: NodeClient, entry: Entry) -> None:
        try:
            outcome = await client.send(self._requests.read(entry.location, entry.id))
        except Unavailable as refusal:
            self._ledger.put_back(entry)
            if refusal.status == 503:
                self._ledger.postpone_model(entry.model)
            self._window.on_refusal(
                trio.current_time(), refusal.retry_after_s, is_overload=refusal.status == 429
            )
            self._wait_for(client, refusal)
        else:
            if outcome.may_pass and entry.num_failures + 1 < MAX_ATTEMPTS:
                self._ledger.put_back(entry._replace(num_failures=entry.num_failures + 1))
                self._window.on_refusal(trio.current_time(), 0.0, is_overload=False)
            else:
                self._finish(entry, outcome)
        self._in_flight.remove(entry)
        self._bytes_in_flight -= entry.location.size
        self._changed.set()

    def _finish(self, entry: Entry, outcome: Outcome) -> None:
        result = outcome.result
        # The model is unknown, or not for this key. If it is the job's only one, or has gone during
        # the job, an error on every line would help nobody.
        is_needed = self._ledger.has_one_model or entry.model in self._served_names
        if result.error and result.response.status_code in (403, 404) and is_needed:
            raise CommandError(result.error.message)
        self._results.append(result)
        self._ledger.record(entry.location.number, result)
        self._window.on_result()
        self._obstacle = ""
        if outcome.model:
            self._served_names[entry.model] = outcome.model
        self.input_tokens += outcome.usage.prompt_tokens + outcome.usage.input_tokens
        self.output_tokens += outcome.usage.completion_tokens + outcome.usage.output_tokens

    def _wait_for(self, client: NodeClient, refusal: Unavailable) -> None:
        """Note why the job waits. Raises `CommandError` if it has waited too long."""
        self._obstacle = first_line(str(refusal))
        outage_s = self._window.extend_outage(trio.current_time())
        if outage_s > (self._max_outage_s if client.has_responded else FIRST_CONTACT_S):
            raise CommandError(f"gave up after {format_duration(outage_s)}: {refusal}")

    async def _poll_status(self, client: NodeClient) -> None:
        """Fit the window to the cluster's queue. This also notices a node that hangs."""
        is_steady = False
        while True:
            await trio.sleep(STEADY_POLL_INTERVAL_S if is_steady else POLL_INTERVAL_S)
            try:
                status = await client.fetch_status()
            except Unavailable as refusal:
                self._wait_for(client, refusal)
                status = None
            is_steady = status is not None and self._follow(status)
            self._changed.set()

    def _follow(self, status: ClusterStatus) -> bool:
        """Return whether requests run, and the window stays as it was."""
        names = {self._served_names.get(entry.model) for entry in self._in_flight}
        # Until a model has answered, any of the cluster's may be the one that is meant.
        models = [
            model
            for model in (*status.models, *status.pending)
            if model.name in names or None in names
        ]
        num_running = sum(model.requests.running for model in models)
        num_waiting = sum(model.requests.waiting for model in models)
        size_before = self._window.size
        self._window.on_queue(num_running, num_waiting, len(self._in_flight))
        loading = (status.progress.get(model.name) for model in models)
        self._loading = "" if num_running else str(next(filter(None, loading), ""))
        if num_running and trio.current_time() > self._window.paused_until + POLL_INTERVAL_S:
            self._obstacle = ""
        return num_running > 0 and self._window.size == size_before

    async def _show_progress(self, show: ProgressCallback) -> None:
        ledger = self._ledger
        samples: deque[tuple[float, int]] = deque(maxlen=RATE_SAMPLES)
        while True:
            now = trio.current_time()
            if self._loading:
                samples.clear()
            samples.append((now, ledger.num_done))
            began_at, num_done_before = samples[0]
            note = f"{ledger.num_done:,} of {ledger.num_requests:,}"
            if reason := self._obstacle or self._loading:
                show(f"{note} done; waiting: {reason}")
            else:
                if ledger.num_failed:
                    note += f", {ledger.num_failed:,} failed"
                if num_new := ledger.num_done - num_done_before:
                    left_s = ledger.num_left * (now - began_at) / num_new
                    note += f", {format_duration(max(left_s, 1))} left"
                show(Progress("Requests", 100 * ledger.num_done // ledger.num_requests, note))
            await trio.sleep(POLL_INTERVAL_S)

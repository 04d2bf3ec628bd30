"""Sends the requests that a job has left, and writes each result as it arrives."""

from collections import deque
from collections.abc import Callable

import trio

from pxd.api_types.inference import MAX_BODY
from pxd.api_types.status import ClusterStatus, Progress
from pxd.cli.commands.batch.false_start import SAMPLE_SIZE, FalseStart
from pxd.cli.commands.batch.ledger import Entry, Ledger
from pxd.cli.commands.batch.node_client import NodeClient, Outcome, Unavailable
from pxd.cli.commands.batch.requests_file import RequestsFile
from pxd.cli.commands.batch.results_file import Result, ResultsFile, Usage
from pxd.cli.commands.batch.window import SendWindow
from pxd.cli.options import CommandError
from pxd.cli.progress import ProgressCallback
from pxd.views.formats import format_duration
from pxd.views.messages import with_lines

MAX_ATTEMPTS = 3
"""How often a request may fail by its own fault, if the node says that the next try may differ."""
MAX_UNCLEAR_FAILURES = 2
"""The same for a failure that may be a machine's. That request is tried again after all others,
which by then have shown up a broken machine."""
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
        self._false_start = FalseStart(has_results=bool(ledger.num_done))
        self._is_finishing = False
        self._obstacle = ""
        """Why the job waits; empty if it does not."""
        self._loading = ""
        """The progress of a model that the job may be waiting for, or why it does not serve."""

    async def run(self, client: NodeClient, show: ProgressCallback) -> None:
        """Run until every request has a result, or until `finish` has taken effect. Raises a group
        with `CommandError`s."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poll_status, client)
            nursery.start_soon(self._show_progress, show)
            while self._ledger.num_left and not self._is_finishing:
                self._changed = trio.Event()
                if self._false_start.is_suspected:
                    await self._check_false_start(nursery, client)
                elif trio.current_time() < self._window.paused_until:
                    with trio.move_on_at(self._window.paused_until):
                        await self._changed.wait()
                elif self._has_room() and (entry := self._ledger.take()):
                    self._start(nursery, client, entry)
                else:
                    await self._changed.wait()
            await self._wait_until(lambda: not self._in_flight)
            nursery.cancel_scope.cancel()

    def finish(self) -> None:
        """Send nothing more, and end once the requests in flight have."""
        self._is_finishing = True
        self._changed.set()

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed = trio.Event()
            await self._changed.wait()

    async def _check_false_start(self, nursery: trio.Nursery, client: NodeClient) -> None:
        """Raise `CommandError` if a sample of the requests gets the same error as the first did."""
        start = self._false_start
        for entry in self._ledger.take_sample(SAMPLE_SIZE):
            self._start(nursery, client, entry)
        await self._wait_until(lambda: not (self._in_flight and start.is_suspected))
        if start.is_suspected and self._ledger.num_left:
            raise CommandError(
                with_lines(
                    f"stopped early, as all {start.num_errors} responses were the same error: "
                    f"{start.message}",
                    "Correct the requests, and add --retry-failed",
                )
            )

    def _has_room(self) -> bool:
        is_within_window = len(self._in_flight) < self._window.size
        return is_within_window and self._bytes_in_flight < MAX_BYTES_IN_FLIGHT

    def _start(self, nursery: trio.Nursery, client: NodeClient, entry: Entry) -> None:
        self._in_flight.add(entry)
        self._bytes_in_flight += entry.location.size
        nursery.start_soon(self._send, client, entry)

    async def _send(self, client: NodeClient, entry: Entry) -> None:
        try:
            outcome = await self._fetch_outcome(client, entry)
        except Unavailable as refusal:
            self._on_refusal(client, entry, refusal)
        else:
            self._on_outcome(entry, outcome)
        self._in_flight.remove(entry)
        self._bytes_in_flight -= entry.location.size
        self._changed.set()

    async def _fetch_outcome(self, client: NodeClient, entry: Entry) -> Outcome:
        """Send a request, and again at once if it fails by chance. Raises `Unavailable`."""
        request = self._requests.read(entry.location, entry.id)
        served_names = self._ledger.served_names
        num_attempts = 0
        while True:
            # The cluster's default model can change, so the first one to answer keeps the job.
            if not request.names_model and (model := served_names.get(entry.model)):
                request = request.with_model(model)
            outcome = await client.send(request)
            model = None if request.names_model else served_names.get(entry.model)
            if model and outcome.result.read_answer().model != model:
                continue  # It was sent before that first answer.
            num_attempts += 1
            is_worth_a_try = outcome.cause == "request" and outcome.may_differ
            if not is_worth_a_try or num_attempts == MAX_ATTEMPTS:
                return outcome

    def _on_outcome(self, entry: Entry, outcome: Outcome) -> None:
        ledger = self._ledger
        error = outcome.result.error
        # Otherwise the model's name is a mistake of these few lines.
        is_model_needed = ledger.has_one_model or entry.model in ledger.served_names
        if error and outcome.cause == "model" and is_model_needed:
            raise CommandError(error.message)
        response = outcome.result.response
        if outcome.cause == "unknown" and response and response.status_code >= 500:
            self._false_start.on_refusal()
        else:
            self._false_start.on_response(error)
        if outcome.cause == "unknown" and entry.num_failures + 1 < MAX_UNCLEAR_FAILURES:
            ledger.put_back(entry._replace(num_failures=entry.num_failures + 1))
        else:
            self._write(entry, outcome.result)

    def _write(self, entry: Entry, result: Result) -> None:
        answer = result.read_answer()
        self._results.append(result)
        self._ledger.record(entry.location.number, result, answer)
        self._window.on_result()
        self._obstacle = ""
        usage = answer.usage or Usage()
        self.input_tokens += usage.prompt_tokens + usage.input_tokens
        self.output_tokens += usage.completion_tokens + usage.output_tokens

    def _on_refusal(self, client: NodeClient, entry: Entry, refusal: Unavailable) -> None:
        # The cluster is in trouble, which probably explains an earlier failure too.
        self._ledger.put_back(entry._replace(num_failures=0))
        if refusal.status == 503:
            self._ledger.postpone_model(entry.model)
        self._false_start.on_refusal()
        now = trio.current_time()
        num_queued = self._ledger.num_left - len(self._in_flight) + 1
        is_429 = refusal.status == 429
        self._window.on_refusal(now, refusal.retry_after_s, num_queued, is_429=is_429)
        if now < self._window.paused_until:
            self._wait_for(client, refusal)

    def _wait_for(self, client: NodeClient, refusal: Unavailable) -> None:
        """Note why the job waits. Raises `CommandError` if it has waited too long."""
        self._obstacle = str(refusal)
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
        names = {self._ledger.served_names.get(entry.model) for entry in self._in_flight}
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
        reasons = (
            status.progress.get(model.name) or model.reason
            for model in models
            if model.state != "serving" or not num_running
        )
        is_other_serving = None in names and num_running
        self._loading = "" if is_other_serving else str(next(filter(None, reasons), ""))
        if num_running and trio.current_time() > self._window.paused_until + POLL_INTERVAL_S:
            self._obstacle = ""
        return num_running > 0 and self._window.size == size_before

    async def _show_progress(self, show: ProgressCallback) -> None:
        ledger = self._ledger
        samples: deque[tuple[float, int]] = deque(maxlen=RATE_SAMPLES)
        while True:
            now = trio.current_time()
            if self._obstacle or self._loading:
                samples.clear()
            samples.append((now, ledger.num_done))
            began_at, num_done_before = samples[0]
            note = f"{ledger.num_done:,} of {ledger.num_requests:,}"
            if self._is_finishing:
                num_running = len(self._in_flight)
                show(f"{note} done; finishing {num_running} more. Ctrl-C again discards those")
            elif reason := self._obstacle or self._loading:
                show(f"{note} done; waiting: {reason}")
            else:
                if ledger.num_failed:
                    note += f", {ledger.num_failed:,} failed"
                if num_new := ledger.num_done - num_done_before:
                    left_s = ledger.num_left * (now - began_at) / num_new
                    note += f", {format_duration(max(left_s, 1))} left"
                show(Progress("Requests", 100 * ledger.num_done // ledger.num_requests, note))
            await trio.sleep(POLL_INTERVAL_S)

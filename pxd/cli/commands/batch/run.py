"""Checks a job's files, runs it, and sums it up."""

import math
import signal
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path

import trio
import typer

from pxd.cli.autostart import start_if_needed
from pxd.cli.commands.batch.job import Job
from pxd.cli.commands.batch.ledger import Ledger
from pxd.cli.commands.batch.node_client import open_node_client
from pxd.cli.commands.batch.requests_file import (
    CustomId,
    LineError,
    RequestsFile,
    open_requests,
    parse_request,
)
from pxd.cli.commands.batch.results_file import ResultsFile, open_results
from pxd.cli.options import CommandError, UsageError, print_wrapped, warn
from pxd.cli.progress import ProgressCallback, open_spinner
from pxd.machine.process.open_files import raise_limit
from pxd.views.formats import format_duration, format_list, format_rate, pluralize, sanitize
from pxd.views.messages import first_line, with_lines

EXIT_WITH_FAILURES = 3
"""Every request has a line, but some are errors. Unlike after 1, another run would do nothing."""
MAX_UNATTENDED_OUTAGE_S = 72 * 3600.0
"""Outlasts a weekend, and a key's daily budget. On a terminal, a job waits until Ctrl-C."""
MAX_SHOWN_ID = 60


def run_batch(
    source: Path, output: Path, node: str | None, data_dir: Path | None, *, retry_failed: bool
) -> None:
    """Raises `CommandError`, or `typer.Exit` if the job has ended with failed requests."""
    try:
        if output.exists() and output.samefile(source):
            raise UsageError("the output must be another file than the input")
        with open_requests(source) as requests, closing(Ledger()) as ledger:
            _check_requests(requests, ledger)
            with open_results(output) as results:
                _match_results(results, ledger, retry_failed=retry_failed)
                if ledger.num_left:
                    _run_job(requests, results, ledger, node, data_dir)
                _report(ledger, output)
    except OSError as error:
        raise UsageError(f"{error.filename or source}: {error.strerror}") from error
    except sqlite3.Error as error:
        problem = f"cannot keep the list of requests in a temporary file: {error}"
        raise CommandError(with_lines(problem, "Set TMPDIR to a directory with space")) from error


def _check_requests(requests: RequestsFile, ledger: Ledger) -> None:
    """Add all requests to the ledger. Names each faulty line, and then raises `UsageError`."""
    num_faults = 0
    for location, data in requests.iter_lines():
        try:
            request = parse_request(data)
            if request is None:
                continue
            if earlier := ledger.find(request.custom_id):
                name = _quote(request.custom_id)
                raise LineError(f"the `custom_id` {name} is already on line {earlier.line}")
            ledger.add(location, request)
        except LineError as error:
            num_faults += 1
            warn(f"line {location.number}: {sanitize(str(error))}")
    if num_faults:
        raise UsageError(f"{requests.path} has {pluralize(num_faults, 'fault')}; nothing was sent")
    if not ledger.num_requests:
        raise UsageError(f"{requests.path} has no requests")


def _match_results(results: ResultsFile, ledger: Ledger, *, retry_failed: bool = False) -> None:
    """Record the results of earlier runs. Raises `UsageError` for one of another request."""
    has_retries = False
    for number, result in results.iter_results():
        if retry_failed and result.error:
            has_retries = True
            continue
        known = ledger.find(result.custom_id)
        answers = f"its line {number} answers {_quote(result.custom_id)}"
        remedy = f"Or delete line {number} from it"
        if result.error:
            remedy = "Or, if you have corrected failed requests, add --retry-failed"
        if known is None:
            raise results.refuse(f"{answers}, which the input lacks", remedy)
        if known.id != result.id:
            why = f"{answers}, but another request than the input's line {known.line}"
            raise results.refuse(why, remedy)
        if known.is_done:
            raise results.refuse(f"{answers} a second time", remedy)
        ledger.record(known.line, result, result.read_answer())
    results.repair((lambda result: result.error is not None) if has_retries else None)
    ledger.build_queue()


def _quote(custom_id: CustomId) -> str:
    return repr(custom_id[:MAX_SHOWN_ID] if isinstance(custom_id, str) else custom_id)


def _run_job(
    requests: RequestsFile,
    results: ResultsFile,
    ledger: Ledger,
    node: str | None,
    data_dir: Path | None,
) -> None:
    """Raises `CommandError` if the job stops before every request has a result."""
    start_if_needed(node, data_dir)
    raise_limit()  # macOS allows 256 open files by default.
    num_earlier = ledger.num_done
    if num_earlier:
        print_wrapped(f"Continuing after {num_earlier:,} of {_count(ledger.num_requests)}.")
    max_outage_s = math.inf if sys.stderr.isatty() else MAX_UNATTENDED_OUTAGE_S
    job = Job(requests, results, ledger, max_outage_s)
    began_at = time.monotonic()
    with open_spinner() as show:
        stop = trio.run(_run_until_stopped, job, node, data_dir, show)
    try:
        results.sync()
    except CommandError as cause:
        raise CommandError(with_lines(str(cause), "The same command continues the job")) from cause
    if stop and ledger.num_left:
        done = f"{ledger.num_done:,} of {_count(ledger.num_requests)} done"
        error = CommandError(with_lines(str(stop), f"{done}. The same command continues the job"))
        error.exit_code = stop.exit_code
        raise error
    seconds = time.monotonic() - began_at
    speed = f" ({format_rate(job.output_tokens / seconds)} a second)" if job.output_tokens else ""
    print_wrapped(
        f"Ran {_count(ledger.num_done - num_earlier)} in {format_duration(seconds)}: "
        f"{job.input_tokens:,} tokens in, {job.output_tokens:,} out{speed}."
    )


async def _run_until_stopped(
    job: Job, node: str | None, data_dir: Path | None, show: ProgressCallback
) -> CommandError | None:
    """Run a job, and return what has stopped it early, if anything."""
    stop: CommandError | None = None

    async def run(scope: trio.CancelScope) -> None:
        async with open_node_client(node, data_dir) as client:
            await job.run(client, show)
        scope.cancel()

    try:
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, nursery.cancel_scope)
                number = await anext(signals)
                stop = CommandError("interrupted")
                stop.exit_code = 128 + number
                if number == signal.SIGINT:
                    job.finish()
                    await anext(signals)
                nursery.cancel_scope.cancel()
    except* (CommandError, sqlite3.Error) as group:
        # Many requests fail at once, for one reason.
        first: BaseException = group
        while isinstance(first, BaseExceptionGroup):
            first = first.exceptions[0]
        stop = CommandError(str(first))
    return stop


def _report(ledger: Ledger, output: Path) -> None:
    num_succeeded = ledger.num_done - ledger.num_failed
    counts = f"{num_succeeded:,} succeeded, {ledger.num_failed:,} failed"
    print_wrapped(f"{sanitize(str(output))} is complete: {counts}.")
    if models := sorted(set(filter(None, ledger.served_names.values()))):
        print_wrapped(f"Answered by {sanitize(format_list(models))}.")
    if num_cut_off := ledger.num_cut_off:
        answers = "1 answer was" if num_cut_off == 1 else f"{num_cut_off:,} answers were"
        print_wrapped(f"{answers} cut off by `max_tokens`, or by the end of the context.")
    if not ledger.num_failed:
        return
    for line, message in sorted(ledger.first_failures):
        print_wrapped(f"  line {line}: {sanitize(first_line(message))}")
    if num_more := ledger.num_failed - len(ledger.first_failures):
        print_wrapped(f"  and {num_more:,} more")
    print_wrapped("To run them again, corrected or not, add --retry-failed.")
    raise typer.Exit(EXIT_WITH_FAILURES)


def _count(num_requests: int) -> str:
    return "1 request" if num_requests == 1 else f"{num_requests:,} requests"

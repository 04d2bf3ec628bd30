"""Sends the loads that the options of `pxd bench` ask for, and shows their progress.

A load is one run of requests with a fixed concurrency or arrival rate. Options such as `--streams`
describe one custom load. Without them, the standard loads run one after the other.
"""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import msgspec

from pxd.bench import wording
from pxd.bench.conversations import replay
from pxd.bench.load import LoadPattern, LoadRun, run_load
from pxd.bench.metrics import LoadResult, summarize
from pxd.bench.prompts import random_requests
from pxd.bench.standard_loads import run_standard_loads
from pxd.bench.timed_request import BenchRequest
from pxd.bench.warm_up import WarmServer
from pxd.cli import progress
from pxd.cli.commands.bench.options import (
    DEFAULT_DURATION_S,
    DEFAULT_OUTPUT_TOKENS,
    DEFAULT_PROMPT_TOKENS,
    BenchOptions,
)

EXIT_INTERRUPTED = 130
"""The exit code after Ctrl-C: 128 + SIGINT."""


def measure_loads(
    warm: WarmServer, options: BenchOptions, conversations: Sequence[BenchRequest]
) -> Iterator[LoadResult]:
    """Yield each load's result. Its progress line is gone by then, so the caller can print."""
    if options.has_custom_load:
        with progress.open_spinner() as show_progress:
            result = _run_custom_load(warm, options, conversations, show_progress)
        yield result
    else:
        yield from _measure_standard_loads(warm, options.timeout)


class _ProgressLine:
    """Shows the progress of consecutive loads, each on a line that is erased when it ends."""

    def __init__(self) -> None:
        self._show: progress.ProgressCallback = lambda _: None

    @contextmanager
    def visible(self) -> Iterator[None]:
        """Put a new line on the screen, to which `update` writes until the block ends."""
        with progress.open_spinner() as show_progress:
            self._show = show_progress
            yield

    def update(self, run: LoadRun) -> None:
        self._show(_format_progress(run))


def _measure_standard_loads(warm: WarmServer, timeout_s: float) -> Iterator[LoadResult]:
    line = _ProgressLine()
    results = run_standard_loads(warm, timeout_s, on_progress=line.update)
    while True:
        with line.visible():
            result = next(results, None)  # The generator runs one whole load in this call.
        if result is None:
            return
        yield result


def _run_custom_load(
    warm: WarmServer,
    options: BenchOptions,
    conversations: Sequence[BenchRequest],
    show_progress: progress.ProgressCallback,
) -> LoadResult:
    """Run the one load that the options describe, with `conversations` or else random prompts."""

    def show_run(run: LoadRun) -> None:
        show_progress(_format_progress(run))

    num_requests = options.requests
    duration = options.duration
    if not (num_requests or duration):
        if conversations:
            num_requests = len(conversations)
        else:
            duration = DEFAULT_DURATION_S
    pattern = LoadPattern(
        streams=None if options.rate else (options.streams or 1),
        rate=options.rate,
        requests=num_requests,
        duration_s=duration,
        timeout_s=options.timeout,
    )
    if conversations:
        run = run_load(warm.server, replay(conversations), pattern, show_run)
        return summarize(run)
    prompt_tokens = options.prompt_tokens or DEFAULT_PROMPT_TOKENS
    requests = random_requests(
        warm.sizer,
        prompt_tokens,
        options.output_tokens or DEFAULT_OUTPUT_TOKENS,
        prefix_tokens=options.prefix_tokens or 0,
    )
    if options.prefix_tokens:
        # Put the shared prefix into the server's cache before measuring. That takes two requests,
        # because a server may keep a recurrent state only where it has seen prompts diverge.
        short_requests = (msgspec.structs.replace(request, max_tokens=1) for request in requests)
        priming = LoadPattern(streams=1, requests=2, timeout_s=options.timeout)
        run = run_load(
            warm.server, short_requests, priming, lambda _: show_progress("caching the prefix")
        )
        if run.interrupted:
            raise KeyboardInterrupt
    run = run_load(warm.server, requests, pattern, show_run)
    return summarize(run, prompt_tokens=prompt_tokens, prefix_tokens=options.prefix_tokens or 0)


def _format_progress(run: LoadRun) -> str:
    """Return a line such as "4 streams: 7 completed, 4 running, 12 of 30 s"."""
    pattern = run.pattern
    states = Counter(timing.state for timing in run.timings)
    elapsed_s = time.monotonic() - run.timings[0].sent_at if run.timings else 0.0
    of_all = f" of {pattern.requests}" if pattern.requests else ""
    failed = f", {states['failed']} failed" if states["failed"] else ""
    # The duration only limits sending. It says nothing about a single request, or the last ones.
    is_sending = pattern.duration_s and elapsed_s < pattern.duration_s and pattern.requests != 1
    of_duration = f" of {pattern.duration_s:g}" if is_sending else ""
    return (
        f"{wording.format_pattern(pattern.streams, pattern.rate)}: {states['completed']}{of_all} "
        f"completed, {states['running']} running{failed}, {elapsed_s:.0f}{of_duration} s"
    )

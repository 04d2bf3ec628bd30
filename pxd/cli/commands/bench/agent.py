"""Runs `pxd bench --agent`, and prints its results."""

from collections.abc import Iterator, Sequence

import trio
from rich.text import Text

from pxd.bench.agent_replay import (
    TurnResult,
    build_calibrated_session,
    fetch_context_length,
    median_seconds,
    replay_session,
)
from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.bench.warm_up import WarmServer
from pxd.cli import output, progress
from pxd.cli.commands.bench.options import MAX_SESSION_CONTEXT, MIN_SESSION_CONTEXT, BenchOptions
from pxd.cli.commands.bench.server import wait_until_warm
from pxd.cli.commands.bench.trace import Tracer
from pxd.cli.options import CommandError, print_json
from pxd.views.formats import format_latency, pluralize
from pxd.views.tables import AMBER, Column, build_table

TURN_LABELS = {"first": "first prompt", "read": "reading", "tool": "tool call", "edit": "editing"}
"""The label for each kind of turn."""
MIN_COPIED_FRACTION = 0.3
"""An editing turn rewrites a function, so at least this share of it must come from the prompt."""


def run_agent_benchmark(server: ChatServer, options: BenchOptions, tracer: Tracer) -> int:
    """Replay a session, print its times, and return the exit code. Raises `CommandError`."""
    results: list[TurnResult] = []

    async def replay(
        warm: WarmServer, context: int, show_progress: progress.ProgressCallback
    ) -> None:
        """Append to `results` turn by turn, so that they survive an error or Ctrl-C."""
        turns = await build_calibrated_session(warm, context, options.timeout)
        show_progress(f"turn 1 of {len(turns)}: {TURN_LABELS['first']}")
        async for result in replay_session(warm, turns, options.timeout):
            results.append(result)
            num_done = len(results)
            if num_done < len(turns):
                show_progress(
                    f"turn {num_done + 1} of {len(turns)}: {TURN_LABELS[turns[num_done].kind]}"
                )

    with progress.open_spinner() as show_progress:
        warm = wait_until_warm(server, options, show_progress)
        server_limit = trio.run(fetch_context_length, warm, options.timeout)
        limits = (server_limit, options.context, MAX_SESSION_CONTEXT)
        context = min(num_tokens for num_tokens in limits if num_tokens)
        if context < MIN_SESSION_CONTEXT:
            raise CommandError(
                f"the server's context ({context:,} tokens) is too small for --agent"
            )
        try:
            with tracer.recording():
                trio.run(replay, warm, context, show_progress)
        except RequestFailed as error:
            if not options.as_json:
                tracer.show()  # Its notes may name the machine that has gone offline.
            remedy = f"--context makes the session smaller than {context:,} tokens"
            raise CommandError(
                f"{server.url}, turn {len(results) + 1}: {error}; {remedy}"
            ) from error
        except KeyboardInterrupt:
            if results:
                _print_results(
                    server.url,
                    warm.model,
                    context,
                    results,
                    options,
                    tracer,
                    ["it was interrupted"],
                )
            raise
    _print_results(server.url, warm.model, context, results, options, tracer, [])
    return 0


def _print_results(
    url: str,
    model: str,
    context: int,
    results: Sequence[TurnResult],
    options: BenchOptions,
    tracer: Tracer,
    notes: list[str],
) -> None:
    medians = median_seconds(results)
    total_s = sum(result.seconds for result in results)
    notes += session_notes(results)
    if options.as_json:
        metadata = {"url": url, "model": model, "context": context, "notes": notes}
        times = {"median_s": medians, "total_s": total_s, "turns": results}
        print_json(metadata | times | tracer.to_json())
        return
    output.show(
        Text(f"{model or 'The model'} at {url}: an agent's session in a context of {context:,}"),
        "",
        build_table(
            Column("turn", [*(TURN_LABELS[kind] for kind in medians), "total"]),
            Column(
                "time",
                [format_latency(seconds) for seconds in (*medians.values(), total_s)],
                align_right=True,
            ),
            Column("", _describe_sizes(results, list(medians))),
        ),
        *(Text(note, AMBER) for note in notes),
    )
    tracer.show()


def _describe_sizes(results: Sequence[TurnResult], kinds: Sequence[str]) -> list[str]:
    """Return a table cell for the first prompt, for each further kind, and for the total."""
    first_tokens = results[0].prompt_tokens
    cells = [f"{first_tokens:,} tokens" if first_tokens else ""]
    for kind in kinds[1:]:
        turns = [result for result in results if result.kind == kind]
        cells.append(f"median of {len(turns)}, writing {turns[0].planned_output_tokens} tokens")
    last_tokens = results[-1].prompt_tokens
    cells.append(f"{last_tokens:,} tokens in the last prompt" if last_tokens else "")
    return cells


def session_notes(results: Sequence[TurnResult]) -> Iterator[str]:
    """Yield the caveats that apply to a session's times."""
    num_short = sum(result.output_tokens < result.planned_output_tokens for result in results)
    if num_short:
        yield f"{pluralize(num_short, 'answer')} ended early; times are scaled to the full length"
    num_uncopied = sum(
        result.kind == "edit" and result.copied < MIN_COPIED_FRACTION for result in results
    )
    if num_uncopied:
        turns = pluralize(num_uncopied, "editing turn")
        yield f"in {turns}, the model did not write out the function"
    # The first turn has nothing to reuse.
    num_cache_misses = sum(result.cached_tokens == 0 for result in results[1:])
    if num_cache_misses:
        yield f"{pluralize(num_cache_misses, 'turn')} got nothing from the prefix cache"

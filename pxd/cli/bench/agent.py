"""Runs `pxd bench --agent`, and prints its results."""

from collections.abc import Iterator, Sequence

import trio
from rich.text import Text

from pxd.bench.agent_replay import (
    TurnResult,
    fit_session,
    median_seconds,
    replay_session,
    server_context,
)
from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.cli import output, progress
from pxd.cli.bench.options import MAX_SESSION_CONTEXT, MIN_SESSION_CONTEXT, BenchOptions
from pxd.cli.bench.server import wait_until_warm
from pxd.cli.options import CommandError, print_json
from pxd.views.formats import plural, short_time
from pxd.views.tables import AMBER, Column, table

NAMES = {"first": "first prompt", "read": "reading", "tool": "tool call", "edit": "editing"}


def print_session(server: ChatServer, options: BenchOptions) -> int:
    """Returns the exit code. Raises `CommandError`."""
    results: list[TurnResult] = []

    async def replay() -> None:
        turns = await fit_session(warm, context, options.timeout)
        show(f"turn 1 of {len(turns)}: {NAMES['first']}")
        async for result in replay_session(warm, turns, options.timeout):
            results.append(result)
            if (done := len(results)) < len(turns):
                show(f"turn {done + 1} of {len(turns)}: {NAMES[turns[done].kind]}")

    with progress.shown() as show:
        warm = wait_until_warm(server, options, show)
        limit = trio.run(server_context, warm, options.timeout)
        context = min(filter(None, (limit, options.context, MAX_SESSION_CONTEXT)))
        if context < MIN_SESSION_CONTEXT:
            raise CommandError(
                f"the server's context ({context:,} tokens) is too small for --agent"
            )
        try:
            trio.run(replay)
        except RequestFailed as error:
            remedy = f"--context makes the session smaller than {context:,} tokens"
            raise CommandError(
                f"{server.url}, turn {len(results) + 1}: {error}; {remedy}"
            ) from error
        except KeyboardInterrupt:
            if results:
                _print(server.url, warm.model, context, results, options, ["it was interrupted"])
            raise
    _print(server.url, warm.model, context, results, options, [])
    return 0


def _print(
    url: str,
    model: str,
    context: int,
    results: Sequence[TurnResult],
    options: BenchOptions,
    notes: list[str],
) -> None:
    medians, total = median_seconds(results), sum(each.seconds for each in results)
    notes += session_notes(results)
    if options.as_json:
        about = {"url": url, "model": model, "context": context, "notes": notes}
        print_json(about | {"median_s": medians, "total_s": total, "turns": results})
        return
    turns = [[each for each in results if each.kind == kind] for kind in medians]
    sizes = [f"median of {len(of)}, writing {of[0].planned_output_tokens} tokens" for of in turns]
    first, last = (f"{n:,} tokens" if (n := results[i].prompt_tokens) else "" for i in (0, -1))
    output.show(
        Text(f"{model or 'The model'} at {url}: an agent's session in a context of {context:,}"),
        "",
        table(
            Column("turn", [*(NAMES[kind] for kind in medians), "total"]),
            Column("time", [short_time(each) for each in (*medians.values(), total)], right=True),
            Column("", [first, *sizes[1:], last and f"{last} in the last prompt"]),
        ),
        *(Text(note, AMBER) for note in notes),
    )


def session_notes(results: Sequence[TurnResult]) -> Iterator[str]:
    """What makes a session's times less telling."""
    if short := sum(each.output_tokens < each.planned_output_tokens for each in results):
        yield f"{plural(short, 'answer')} ended early; times are scaled to the full length"
    if rewritten := sum(each.kind == "edit" and each.copied < 0.3 for each in results):
        yield f"in {plural(rewritten, 'editing turn')}, the model did not write out the function"
    if missed := sum(each.cached_tokens == 0 for each in results[1:]):
        yield f"{plural(missed, 'turn')} got nothing from the prefix cache"

"""Declares `pxd batch`."""

from pathlib import Path
from typing import Annotated

import typer

from pxd.cli.options import DataDir, Node, build_help

HELP = build_help(
    "Run a file of requests in OpenAI's batch format, and write the results in that format. Each "
    "line has a `custom_id`, a `url` and a `body`, for chat completions, completions, responses or "
    "embeddings. The job yields to all other requests. If it is interrupted, the same command "
    "continues it.\n\n"
    "The exit code is 0 if all requests succeeded, 3 if some have an error line, 2 if a file "
    "cannot be used, and 1 if the job stopped early.",
    ("pxd batch in.jsonl -o out.jsonl", "run a job, or continue it"),
    ("pxd batch in.jsonl -o out.jsonl --retry-failed", "repeat what has failed"),
)


def batch(
    source: Annotated[Path, typer.Argument(metavar="INPUT", help="JSONL file of requests.")],
    output: Annotated[
        Path, typer.Option("--output", "-o", metavar="FILE", help="JSONL file for the results.")
    ],
    retry_failed: Annotated[
        bool,
        typer.Option(
            "--retry-failed",
            help="Remove the output's error lines, and run those requests again as they are now.",
        ),
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
) -> None:
    from pxd.cli.commands.batch.run import run_batch

    run_batch(source, output, node, data_dir, retry_failed=retry_failed)

"""The command line of scripts/compare."""

import os
import sys
import tempfile
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Annotated

import httpx
import typer

from pxd.models.describe import describe_files
from scripts.benchmarks.bench import say
from scripts.benchmarks.errors import BenchError
from scripts.benchmarks.float32 import copy_in_float32
from scripts.benchmarks.nodes import Cluster, cluster
from scripts.benchmarks.transformers_reference import Completion, transformers_completions

ROOT = Path(__file__).resolve().parents[1]
TIMEOUT_S = 3600.0
"""MLX has no fast matrix products in float32 on Linux CPUs: a long prompt takes minutes there."""

SHORT = (
    "What is 17 + 25?",
    "What is the capital of Norway?",
    "Write a haiku about the sea.",
    "Why is the sky blue? Answer in one sentence.",
    "Translate into French: the cat sleeps on the roof.",
    "List three uses of copper.",
    "Write a Python function that reverses a string.",
    "Tell me a story about a lighthouse keeper.",
)
SQUARES = " ".join(f"{n} times {n} is {n * n}." for n in range(1, 81))


def questions() -> list[str]:
    """Ten, of which the last two are longer than 1,000 tokens."""
    licence = (ROOT / "LICENSE").read_text()[:6000]
    return [
        *SHORT,
        f"{SQUARES} What is 12 times 12?",
        f"{licence}\n\nWhat does this text say about patents?",
    ]


app = typer.Typer(add_completion=False, rich_markup_mode=None)


@app.command(
    epilog="Exit code 0: all completions are equal; 1: some are not; 2: there was none to compare."
)
def main(
    model: Annotated[
        Path, typer.Argument(exists=True, file_okay=False, help="A directory with a chat model.")
    ],
    tokens: Annotated[int, typer.Option(min=1, help="max_tokens of each request.")] = 48,
    nodes: Annotated[
        list[int] | None, typer.Option(min=1, help="By default 1 and 3; may be repeated.")
    ] = None,
    executor: Annotated[
        list[str] | None, typer.Option(help="By default mlx and torch; may be repeated.")
    ] = None,
) -> None:
    """Compare pxd's greedy completions of ten questions with those of transformers, in float32.

    Makes a copy of the model in float32, asks transformers, then clusters of real daemons on this
    machine, and prints a table. Two of the questions are longer than 1,000 tokens."""
    with tempfile.TemporaryDirectory(prefix="pxd-compare-") as root:
        try:
            equal = _compare(
                Path(root), model, tokens, executor or ["mlx", "torch"], nodes or [1, 3]
            )
        except (BenchError, httpx.HTTPError) as error:
            print(error, file=sys.stderr)
            raise typer.Exit(2) from error
    raise typer.Exit(0 if equal else 1)


def _compare(root: Path, model: Path, tokens: int, executors: list[str], counts: list[int]) -> bool:
    """Print each comparison as it is made, then the table; return whether all are equal."""
    asked = questions()
    say("==> a copy in float32")
    copy = copy_in_float32(model.resolve(), root / "model")
    say("==> transformers")
    right = transformers_completions(copy, asked, tokens)
    layers = describe_files(copy).layers
    same: dict[str, list[bool]] = {}
    for executor, count in product(executors, counts):
        where = f"{executor} on {count}"
        say(f"==> {where}")
        same[where] = []
        options = ["--executor", executor]
        with cluster(root / where, copy, layers, count, options=options) as served:
            for question, completion in zip(asked, right, strict=True):
                text = _ask(served, question, tokens)
                same[where].append(text == completion.text)
                found = "equal" if text == completion.text else completion.difference(text)
                say(f"    {_short(question)}: {found}")
    print("\n".join(_table(asked, right, same)))
    return all(all(each) for each in same.values())


def _table(asked: list[str], right: list[Completion], same: dict[str, list[bool]]) -> Iterator[str]:
    yield f"{'tokens of':<42}{'prompt':>7}{'completion':>7}" + "".join(f"{w:>12}" for w in same)
    for index, (question, completion) in enumerate(zip(asked, right, strict=True)):
        cells = "".join(f"{'equal' if e[index] else 'DIFFERENT':>12}" for e in same.values())
        tokens = f"{completion.prompt_tokens:>7}{len(completion.texts):>7}"
        yield f"{_short(question):<42}{tokens}{cells}"


def _short(question: str) -> str:
    return question if len(question) <= 40 else f"… {question[-38:]}"


def _ask(served: Cluster, question: str, tokens: int) -> str:
    """The last node is asked: with more than one, it does not hold the first layers."""
    body = {
        "messages": [{"role": "user", "content": question}],
        "temperature": 0,
        "max_tokens": tokens,
    }
    url = f"{served.nodes[-1].url()}/v1/chat/completions"
    response = httpx.post(url, json=body, timeout=TIMEOUT_S)
    if response.status_code != 200:
        raise BenchError(f"{_short(question)} HTTP {response.status_code}: {response.text}")
    text: str = response.json()["choices"][0]["message"]["content"]
    return text


if __name__ == "__main__":
    # The reference must not depend on the hub.
    os.environ["HF_HUB_OFFLINE"] = "1"
    sys.exit(app())

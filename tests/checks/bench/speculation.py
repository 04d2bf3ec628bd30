"""Speculative decoding with real models: one stream with it and without, in turns."""

import colorsys
import inspect
import shlex
import tempfile
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Annotated

import typer

from tests.checks.bench import report
from tests.checks.bench.bench import alternate, say
from tests.checks.bench.delay import Switch, switch
from tests.checks.bench.nodes import Cluster, cluster
from tests.support.errors import BenchError, CannotRun

TEXTS = {
    "story": "Write a long story about a night porter who finds a violin in the lift.",
    "facts": "Explain in detail how tides arise, and why their height differs between coasts.",
    "code": "Write a Python class for a least-recently-used cache, with docstrings and tests.",
    "table": "Write a JSON array of all twelve months, each with its name, number and days.",
}
"""From hard to easy to predict. Their answers are longer than 200 tokens."""
WARM_UP, WARM_UP_TOKENS = "Describe how bread is made, step by step.", 24
EDITED = (colorsys.rgb_to_hsv, shlex.quote, textwrap.indent)
"""Functions that the model is asked to write out with one change."""


def speculation(
    model: Annotated[Path, typer.Argument(exists=True, help="A directory or a GGUF file.")],
    links: Annotated[
        str, typer.Option(metavar="MS,…", help="Delays of one way, for two nodes; '' for none.")
    ] = "5",
    tokens: Annotated[int, typer.Option(min=8, max=200, help="Of each answer.")] = 100,
    rounds: Annotated[int, typer.Option(min=1, help="Of each text; the median counts.")] = 3,
) -> None:
    """Measure what speculative decoding gains: on one node, and on two with delayed links.

    It prints the speed after the first token with `--speculate off`, and the default as a multiple.
    """
    try:
        delays = [float(each) for each in links.split(",") if each]
    except ValueError as error:
        raise typer.BadParameter("--links takes milliseconds, such as 0,5,20") from error
    print(f"{model.name}; {report.machine()}", flush=True)
    with tempfile.TemporaryDirectory(prefix="pxd-bench-") as name:
        root, model = Path(name), model.resolve()
        try:
            with _pair(root / "one", model, 0, None) as pair:
                _compare("one node", pair, TEXTS | _edits(), tokens, rounds)
                layers = pair[0].stages[-1][1]
            if delays:
                with switch(root) as delayed, _pair(root / "two", model, layers, delayed) as pair:
                    for delay in delays:
                        delayed.delay_s = delay / 1e3
                        _compare(f"links of {delay:g} ms", pair, _edits(), tokens, rounds)
        except (BenchError, CannotRun) as error:
            raise SystemExit(str(error)) from error


def _edits() -> dict[str, str]:
    return {
        f"edit {each.__name__}": f"```python\n{inspect.getsource(each)}```\n\nWrite this function "
        f"out again exactly as it is, but rename it to `convert`."
        for each in EDITED
    }


@contextmanager
def _pair(root: Path, model: Path, layers: int, links: Switch | None) -> Iterator[list[Cluster]]:
    """A cluster with the defaults and one that does not speculate. With `links`, each has two
    nodes."""
    options = ["--executor", "auto", *(("--max-layers", str(-(-layers // 2))) if links else ())]
    with ExitStack() as stack:
        say("    loading")
        pair = [
            stack.enter_context(
                cluster(
                    root / side, model, layers, 2 if links else 1, links=links,
                    options=(*options, "--speculate", side),
                )
            )
            for side in ("on", "off")
        ]  # fmt: skip
        for served in pair:
            served.generate((WARM_UP,), WARM_UP_TOKENS)
        yield pair


def _compare(
    what: str, pair: list[Cluster], texts: dict[str, str], tokens: int, rounds: int
) -> None:
    def speed(served: Cluster, text: str, _round: int) -> float:
        return 1 / served.generate((text,), tokens).token_s

    for name, text in texts.items():
        default, plain = alternate(rounds, *(partial(speed, served, text) for served in pair))
        ratio = median(map(truediv, default, plain))
        print(f"{what:16}{name:20}{median(plain):6.1f} tokens/s {ratio:6.2f}", flush=True)

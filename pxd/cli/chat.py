"""`pxd chat`: talk to the model from any node."""

import math
import sys
from contextlib import ExitStack, closing
from typing import Annotated

import typer
from rich.console import Console

from pxd.cli import progress
from pxd.cli.conversation import Conversation
from pxd.cli.http_client import Client
from pxd.cli.options import BadUse, DataDir, Node, with_examples
from pxd.views.tables import GREY

HELP = with_examples(
    "Talk to the model. With a question, print only the answer.",
    ("pxd chat", "a conversation, until Ctrl-D; /help lists what it can"),
    ('pxd chat "What is 2 + 3?"', "one answer"),
    ("pxd chat < question.txt", "the same, from a file"),
    ("pxd chat --node http://ben:8470", "ask another node"),
)

# How long a program waits for a cluster that is not ready. A person can press Ctrl-C.
PATIENCE_S = 60.0
REASONING_LINES = 60


def chat(
    question: Annotated[
        list[str] | None, typer.Argument(metavar="QUESTION", help="What to ask.")
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    model: Annotated[str | None, typer.Option(metavar="M", help="The model to ask.")] = None,
    system: Annotated[str | None, typer.Option(metavar="TEXT", help="A system message.")] = None,
    max_tokens: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="The longest answer.")
    ] = None,
    temperature: Annotated[
        float | None, typer.Option(metavar="T", min=0, max=2, help="0 is the likeliest answer.")
    ] = None,
    seed: Annotated[
        int | None, typer.Option(metavar="N", help="Repeats the same draw of tokens.")
    ] = None,
) -> None:
    options = {"model": model, "max_tokens": max_tokens, "temperature": temperature, "seed": seed}
    conversation = Conversation(Client(node, data_dir), options, system)
    words = " ".join(question or ())
    if not words and not sys.stdin.isatty():
        words = sys.stdin.read().strip()
        if not words:
            raise BadUse("there is no question on the standard input")
    if not words:
        # Other commands and single questions start faster without what a conversation needs.
        from pxd.cli.chat_session import ChatSession

        ChatSession(conversation, data_dir).run()
        return
    try:
        _say(conversation, words, math.inf if sys.stderr.isatty() else PATIENCE_S)
    except KeyboardInterrupt:
        raise typer.Exit(130) from None
    if sys.stdout.isatty():
        Console(highlight=False).print(str(conversation.summary), style=GREY)


def _say(conversation: Conversation, question: str, patience: float) -> None:
    """Print the answer as it arrives, and the progress until it begins.

    Raises what `Client.chat` raises, and KeyboardInterrupt.
    """
    last = thoughts = ""
    with ExitStack() as waiting:
        show = waiting.enter_context(progress.shown())

        def think(reasoning: str) -> None:
            nonlocal thoughts
            thoughts = (thoughts + reasoning)[-REASONING_LINES:]
            show(f"thinking: {' '.join(thoughts.split())}")

        if sys.stderr.isatty():
            conversation.on_reasoning = think
        pieces = conversation.ask_patiently(
            question, lambda reason: show(f"waiting: {reason}"), patience
        )
        try:
            with closing(pieces):
                for last in pieces:
                    waiting.close()
                    print(last, end="", flush=True)
        except KeyboardInterrupt:
            last = last or "^C"
            raise
        finally:
            waiting.close()
            if last and not last.endswith("\n"):
                print(flush=True)

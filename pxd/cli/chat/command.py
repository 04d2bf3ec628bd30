"""`pxd chat`: talk to the model from any node."""

import math
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from pxd.cli import progress
from pxd.cli.chat.conversation import Conversation
from pxd.cli.chat.user_message import AttachedImage, UserMessage, read_image, with_images
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, Node, UsageError, with_examples
from pxd.views.progress import Progress
from pxd.views.tables import GREY

HELP = with_examples(
    "Talk to the model. With a question, print only the reply. The path of an image in a message "
    "attaches it, unless it is in backticks or comes from the standard input.",
    ("pxd chat", "a conversation, until Ctrl-D; /help lists the commands"),
    ('pxd chat "What is 2 + 3?"', "one reply"),
    ("pxd chat < question.txt", "the same, from a file"),
    ('pxd chat "What is this? ./cat.jpg"', "ask about an image"),
    ("pxd chat --image a.png < task.txt", "attach one to the first message"),
    ("pxd chat --node http://ben:8470", "ask another node"),
)

# How long a program waits for a cluster that is not ready. A person can press Ctrl-C.
NOT_READY_TIMEOUT_S = 60.0
REASONING_CHARS = 60

Images = Annotated[
    list[str] | None,
    typer.Option("--image", metavar="PATH", help="Attach a PNG, JPEG, WebP or GIF; repeatable."),
]


def chat(
    question: Annotated[
        list[str] | None, typer.Argument(metavar="QUESTION", help="What to ask.")
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    model: Annotated[
        str | None,
        typer.Option(
            "--model", "-m", metavar="M", help="The model to ask; it is loaded if need be."
        ),
    ] = None,
    system: Annotated[str | None, typer.Option(metavar="TEXT", help="The system prompt.")] = None,
    max_tokens: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Max tokens to generate.")
    ] = None,
    temperature: Annotated[
        float | None, typer.Option(metavar="T", min=0, max=2, help="0 is greedy decoding.")
    ] = None,
    seed: Annotated[int | None, typer.Option(metavar="N", help="The seed for sampling.")] = None,
    images: Images = None,
) -> None:
    options = {"model": model, "max_tokens": max_tokens, "temperature": temperature, "seed": seed}
    conversation = Conversation(Client(node, data_dir), options, system)
    piped = "" if any(question or ()) else read_piped()
    talk(conversation, first_message(question, images, piped), data_dir)


def read_piped() -> str:
    """The standard input, unless it is a terminal. Raises `UsageError`."""
    try:
        return "" if sys.stdin.isatty() else sys.stdin.read().strip().encode().decode()
    except UnicodeError as error:
        raise UsageError("the standard input is not text; --image attaches an image") from error


def first_message(
    parts: Sequence[str] | None, images: Sequence[str] | None, piped: str
) -> UserMessage | list[AttachedImage]:
    """The question of a command line or, if it has none, the images with which a conversation
    begins. `piped` may be anybody's text, so no path in it is read. Raises `UsageError`."""
    attached = [read_image(each) for each in images or ()]
    for image in attached:
        _note(f"Attached {image}")
    typed = " ".join(parts or ())
    if not typed and not piped:
        if sys.stdin.isatty():
            return attached
        if not attached:
            raise UsageError("there is no question on the standard input")
    message = with_images(typed, attached, _note)
    return message._replace(text="\n\n".join(filter(None, (message.text, piped))))


def _note(text: str) -> None:
    Console(stderr=True, highlight=False, markup=False, soft_wrap=True).print(text, style=GREY)


def talk(
    conversation: Conversation, first: UserMessage | list[AttachedImage], data_dir: Path | None
) -> None:
    """Print the reply to a `first_message`, or hold a conversation."""
    if not isinstance(first, UserMessage):
        # Other commands and single questions start faster without what a conversation needs.
        from pxd.cli.chat.session import ChatSession

        ChatSession(conversation, data_dir, first).run()
        return
    try:
        _say(conversation, first, math.inf if sys.stderr.isatty() else NOT_READY_TIMEOUT_S)
    except KeyboardInterrupt:
        raise typer.Exit(130) from None
    if sys.stdout.isatty():
        Console(highlight=False).print(str(conversation.summary), style=GREY)


def _say(conversation: Conversation, question: UserMessage, timeout: float) -> None:
    """Stream the completion, and show progress until its first token.

    Raises what `Client.chat` raises, and KeyboardInterrupt.
    """
    last = recent_reasoning = ""
    is_waiting = True
    with ExitStack() as waiting:
        show = waiting.enter_context(progress.shown())

        def add_reasoning(reasoning: str) -> None:
            nonlocal recent_reasoning
            recent_reasoning = (recent_reasoning + reasoning)[-REASONING_CHARS:]
            show(f"thinking: {' '.join(recent_reasoning.split())}")

        def wait(reason: str | Progress) -> None:
            nonlocal show, is_waiting
            if str(reason) and not is_waiting:
                # On a terminal the notice needs its own line. In a file the reply stays whole.
                if sys.stdout.isatty() and not last.endswith("\n"):
                    print(flush=True)
                is_waiting, show = True, waiting.enter_context(progress.shown())
            if is_waiting:
                show(reason)

        if sys.stderr.isatty():
            conversation.on_reasoning = add_reasoning
        conversation.on_wait = wait
        pieces = conversation.ask_when_ready(question, timeout)
        try:
            with closing(pieces):
                for last in pieces:
                    is_waiting = False
                    waiting.close()
                    print(last, end="", flush=True)
        except KeyboardInterrupt:
            last = last or "^C"
            raise
        finally:
            waiting.close()
            if last and not last.endswith("\n"):
                print(flush=True)

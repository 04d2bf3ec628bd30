"""`pxd run`: chat with a model from any node."""

import json
import math
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console

from pxd.cli import progress
from pxd.cli.commands.chat.conversation import Conversation
from pxd.cli.commands.chat.user_message import AttachedImage, UserMessage, read_image, with_images
from pxd.cli.commands.cluster.join import start_if_needed
from pxd.cli.commands.models.options import known_model, resolved_model
from pxd.cli.commands.models.pull import fetch
from pxd.cli.http_client import Client, DaemonError, ModelEntry
from pxd.cli.options import DataDir, Node, UsageError, with_examples
from pxd.cluster.model_settings import Reasoning
from pxd.views.progress import Progress
from pxd.views.tables import GREY

HELP = with_examples(
    "Chat with a model, or print its response to one prompt. Pulls the model and starts a node if "
    "needed. The model is unloaded when idle.",
    ("pxd run qwen3:8b", "chat until Ctrl-D"),
    ("pxd run", "chat with the default model"),
    ('pxd run "What is 2 + 3?"', "print one response"),
    ('pxd run qwen3:8b "Summarize:" < notes.txt', "append stdin to the prompt"),
    ('pxd run qwen3.5:9b "Describe ./cat.jpg"', "attach an image by its path"),
)

# How long a program waits for a cluster that is not ready. A person can press Ctrl-C.
NOT_READY_TIMEOUT_S = 60.0
REASONING_CHARS = 60


def run(
    name: Annotated[
        str | None,
        typer.Argument(metavar="MODEL", help="Any name that `pxd pull` takes, or an alias."),
    ] = None,
    prompt: Annotated[
        list[str] | None,
        typer.Argument(metavar="PROMPT", help="Without one, the chat is interactive."),
    ] = None,
    system: Annotated[str | None, typer.Option(metavar="TEXT", help="System prompt.")] = None,
    images: Annotated[
        list[str] | None,
        typer.Option("--image", metavar="PATH", help="Attach an image. Repeatable."),
    ] = None,
    max_tokens: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Max tokens to generate.")
    ] = None,
    temperature: Annotated[
        float | None, typer.Option(metavar="T", min=0, max=2, help="Temperature; 0 is greedy.")
    ] = None,
    seed: Annotated[int | None, typer.Option(metavar="N", help="Sampling seed.")] = None,
    reasoning: Annotated[
        Reasoning | None,
        typer.Option(metavar="LEVEL", help="Reasoning: off, on, low, medium or high."),
    ] = None,
    hide_reasoning: Annotated[bool, typer.Option("--hidethinking", hidden=True)] = False,
    output_format: Annotated[
        str | None,
        typer.Option(
            "--format", metavar="json|SCHEMA", help="Output JSON, or JSON that matches a schema."
        ),
    ] = None,
    keep_alive: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Keep the model loaded this long afterwards: 30m, 2h."),
    ] = None,
    verbose: Annotated[
        bool, typer.Option("--verbose", help="Print token counts and timings to stderr.")
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
) -> None:
    if name and _looks_like_prompt(name):
        prompt = [name, *(prompt or ())]
        name = None
    options: dict[str, object] = {
        "max_tokens": max_tokens,
        "temperature": temperature,
        "seed": seed,
        "keep_alive": keep_alive,
        "response_format": output_format and _response_format(output_format),
    }
    # Read the arguments first, so that a mistyped path starts no node.
    source = resolved_model(name) if name else None
    first = first_message(prompt, images, read_piped())
    client = start_if_needed(node, data_dir)
    if name and (offline := _find_offline(client, name)):
        options["model"] = offline  # The node waits for its machine, or says which one it is.
    elif name and source:
        model = _pull_if_missing(client, name, source)
        options["model"] = model.id
        if not model.can_chat and "embedding" in model.capabilities:
            _print_embedding(client, {"model": model.id, "keep_alive": keep_alive}, first)
            return
    conversation = Conversation(client, options, system)
    if reasoning:
        conversation.set_reasoning(reasoning)
    conversation.is_verbose = verbose
    conversation.shows_reasoning = not hide_reasoning
    _complete_or_chat(conversation, first, data_dir)


def _looks_like_prompt(argument: str) -> bool:
    """Whether the first argument is a prompt rather than a model: it has spaces and is no path."""
    if " " not in argument:
        return False
    is_path = argument.startswith((".", "~", "/")) or os.path.exists(argument)
    return not is_path


def _response_format(text: str) -> dict[str, object]:
    if text == "json":
        return {"type": "json_object"}
    try:
        return {
            "type": "json_schema",
            "json_schema": {"name": "output", "schema": json.loads(text)},
        }
    except ValueError as error:
        raise UsageError(f"--format must be `json` or a JSON schema: {error}") from error


def _find_offline(client: Client, name: str) -> str | None:
    """Return the full name of the model called `name`, if only offline machines have it."""
    status = client.status()
    if not status.offline_models:
        return None
    # The catalog is slow to import, and most runs do not need it.
    from pxd.models.catalog import match_model_name

    name = status.aliases.get(name, known_model(name))
    available = {model.name: model.source for model in status.stored if model.complete}
    return (
        None if match_model_name(name, available) else match_model_name(name, status.offline_models)
    )


def _pull_if_missing(client: Client, name: str, source: str) -> ModelEntry:
    """Return the model called `name`, after pulling it if no machine has it."""
    try:
        return client.model(known_model(name))
    except DaemonError as error:
        if error.code != "model_not_found":
            raise
    return client.model(fetch(client, {"model": source}, wait=True, quiet=False).name)


def _print_embedding(client: Client, request: dict[str, Any], message: object) -> None:
    if not isinstance(message, UserMessage) or message.images:
        raise UsageError(f"{request['model']} is an embedding model; give it a text to embed")
    body = request | {"input": message.text}
    response = client.get("/v1/embeddings", dict[str, Any], body, no_timeout=True)
    print(json.dumps(response["data"][0]["embedding"]))


def read_piped() -> str:
    """Return the text on stdin, or "" for a terminal. Raises `UsageError` for binary input."""
    try:
        return "" if sys.stdin.isatty() else sys.stdin.read().strip().encode().decode()
    except UnicodeError as error:
        raise UsageError("stdin is not text; use --image to attach an image") from error


def first_message(
    parts: Sequence[str] | None, images: Sequence[str] | None, piped: str
) -> UserMessage | list[AttachedImage]:
    """Build the user's message from the command line and stdin.

    If there is no prompt and stdin is a terminal, return only the images for an interactive chat.
    Paths in `piped` are never opened, because that text may be untrusted.

    Raises `UsageError` if an image cannot be read or a prompt is missing.
    """
    attached = [read_image(path) for path in images or ()]
    for image in attached:
        _note(f"Attached {image}")
    typed = " ".join(parts or ())
    if not typed and not piped:
        if sys.stdin.isatty():
            return attached
        if not attached:
            raise UsageError("no prompt: pass one as an argument or on stdin")
    message = with_images(typed, attached, _note)
    return message._replace(text="\n\n".join(filter(None, (message.text, piped))))


def _note(text: str) -> None:
    Console(stderr=True, highlight=False, markup=False, soft_wrap=True).print(text, style=GREY)


def _complete_or_chat(
    conversation: Conversation, first: UserMessage | list[AttachedImage], data_dir: Path | None
) -> None:
    """Print the reply to a `first_message`, or hold a conversation."""
    if not isinstance(first, UserMessage):
        # Other commands and single questions start faster without what a conversation needs.
        from pxd.cli.commands.chat.session import ChatSession

        ChatSession(conversation, data_dir, first).run()
        return
    _stream_completion(
        conversation, first, math.inf if sys.stderr.isatty() else NOT_READY_TIMEOUT_S
    )
    if conversation.is_verbose:
        _note(conversation.summary.in_full())
    elif sys.stdout.isatty():
        Console(highlight=False).print(str(conversation.summary), style=GREY)


def _stream_completion(conversation: Conversation, question: UserMessage, timeout: float) -> None:
    """Stream the completion, and show progress until its first token.

    Raises what `Client.chat` raises, and KeyboardInterrupt.
    """
    last_piece = recent_reasoning = ""
    is_waiting = True
    with ExitStack() as spinner_stack:
        show = spinner_stack.enter_context(progress.shown())

        def add_reasoning(reasoning: str) -> None:
            nonlocal recent_reasoning
            recent_reasoning = (recent_reasoning + reasoning)[-REASONING_CHARS:]
            show(f"thinking: {' '.join(recent_reasoning.split())}")

        def wait(reason: str | Progress) -> None:
            nonlocal show, is_waiting
            if str(reason) and not is_waiting:
                # On a terminal the notice needs its own line. In a file the reply stays whole.
                if sys.stdout.isatty() and not last_piece.endswith("\n"):
                    print(flush=True)
                is_waiting = True
                show = spinner_stack.enter_context(progress.shown())
            if is_waiting:
                show(reason)

        if sys.stderr.isatty():
            conversation.on_reasoning = add_reasoning
        conversation.on_wait = wait
        pieces = conversation.ask_when_ready(question, timeout)
        try:
            with closing(pieces):
                for last_piece in pieces:
                    is_waiting = False
                    spinner_stack.close()
                    print(last_piece, end="", flush=True)
        except KeyboardInterrupt:
            last_piece = last_piece or "^C"
            raise
        finally:
            spinner_stack.close()
            if last_piece and not last_piece.endswith("\n"):
                print(flush=True)

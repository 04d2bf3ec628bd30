"""`pxd run`: chat with a model from any node."""

__lazy_modules__ = ["pxd.cli.commands.models.pull", "pxd.views.tables", "rich.console"]

import json
import math
import os
import re
import sys
from collections.abc import Sequence
from typing import Annotated, Any

import typer
from rich.console import Console

from pxd.cli.autostart import start_if_needed
from pxd.cli.cache_secret import make_private_client
from pxd.cli.commands.chat.conversation import Conversation
from pxd.cli.commands.chat.plain_output import stream_to_stdout
from pxd.cli.commands.chat.user_message import (
    AttachedImage,
    UserMessage,
    build_user_message,
    read_image,
)
from pxd.cli.commands.models.options import absolutize_if_path, resolve_model_source
from pxd.cli.commands.models.pull import pull_model
from pxd.cli.http_client import Client, DaemonError, ModelEntry, StreamFailed
from pxd.cli.options import DataDir, Node, UsageError, build_help, fail, warn
from pxd.cli.user_input import check_encoding, decode_argument, decode_input
from pxd.cluster.aliases import find_spelling
from pxd.cluster.model_settings import Reasoning
from pxd.views.messages import sanitize_message, with_lines
from pxd.views.tables import GREY

HELP = build_help(
    "Chat with a model, or print its response to one prompt. Pulls the model and starts pxd if "
    "needed. The model is unloaded when idle.",
    ("pxd run qwen3:8b", "chat until Ctrl-D"),
    ("pxd run", "chat with the default model"),
    ('pxd run "What is 2 + 3?"', "print one response"),
    ('pxd run qwen3:8b "Summarize:" < notes.txt', "append stdin to the prompt"),
    ('pxd run qwen3.5:9b "Describe ./cat.jpg"', "attach an image by its path"),
)

# How long a program waits for a cluster that is not ready. A person can press Ctrl-C.
NOT_READY_TIMEOUT_S = 60.0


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
    encoding: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            show_default=False,
            help="Encoding of piped text, such as windows-1250. Default: a guess by your locale.",
        ),
    ] = "",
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
    if encoding:
        check_encoding(encoding)
    options: dict[str, object] = {
        "max_tokens": max_tokens,
        "temperature": temperature,
        "seed": seed,
        "keep_alive": keep_alive,
        "response_format": output_format and _parse_response_format(output_format),
    }
    # Read the arguments first, so that a mistyped path starts no node.
    source = resolve_model_source(name) if name else None
    piped = read_piped(encoding)
    attached = _attach_images(images or ())
    typed = " ".join(decode_argument(part, "the prompt", encoding) for part in prompt or ())
    message = _build_message(typed, piped, attached)
    system = system and decode_argument(system, "--system", encoding)
    start_if_needed(node, data_dir)
    client = make_private_client(node, data_dir)
    pulled = _find_pulled_model(client, name) if name else None
    offline_model = _find_offline_model(client, name) if name and not pulled else None
    if offline_model:
        # Do not download it again. The node waits for the machine that has it, or names it.
        options["model"] = offline_model
    elif name and source:
        try:
            model = pulled or _pull_if_missing(client, name, source)
        except DaemonError as error:
            if prompt and name.isalpha():
                remedy = 'If this is a prompt, quote it: `pxd run "PROMPT"`'
                fail(with_lines(sanitize_message(str(error)), remedy))
            raise
        options["model"] = model.id
        if not model.can_chat and "embedding" in model.capabilities:
            _print_embedding(client, {"model": model.id, "keep_alive": keep_alive}, message)
            return
    conversation = Conversation(client, options, system)
    if reasoning:
        conversation.set_reasoning(reasoning)
    conversation.is_verbose = verbose
    conversation.shows_reasoning = not hide_reasoning
    if message is not None:
        try:
            _print_completion(conversation, message)
        except (DaemonError, StreamFailed) as error:
            if error.code != "context_length_exceeded" or not piped:
                raise
            fail(_advise_on_long_input(sanitize_message(str(error))))
        return
    # Imported late, because prompt_toolkit would slow down the start of all other commands.
    from pxd.cli.commands.chat.session import ChatSession

    ChatSession(conversation, data_dir, attached).run()


def _looks_like_prompt(argument: str) -> bool:
    """Whether the first argument is a prompt rather than a model: it has spaces and is no path."""
    if " " not in argument:
        return False
    is_path = argument.startswith((".", "~", "/")) or os.path.exists(argument)
    return not is_path


def _parse_response_format(text: str) -> dict[str, object]:
    text = decode_argument(text, "--format")
    if text == "json":
        return {"type": "json_object"}
    try:
        return {
            "type": "json_schema",
            "json_schema": {"name": "output", "schema": json.loads(text)},
        }
    except ValueError as error:
        raise UsageError(f"--format must be `json` or a JSON schema: {error}") from error


def _find_pulled_model(client: Client, name: str) -> ModelEntry | None:
    """Return the model called `name` in the usual case, which needs no status of the cluster."""
    try:
        model = client.model(absolutize_if_path(name))
    except DaemonError:
        return None  # `_pull_if_missing` asks again, unless the model is offline.
    return model if model.pulled and not model.warning else None


def _find_offline_model(client: Client, name: str) -> str | None:
    """Return the full name of the model called `name`, if only offline machines have it."""
    status = client.status()
    if not status.offline_models:
        return None
    # The catalog is slow to import, and most runs do not need it.
    from pxd.models.catalog import match_model_name

    name = status.aliases.get(name, absolutize_if_path(name))
    variant = find_spelling(name, status.variants)
    name = status.variants[variant] if variant else name
    available = {model.name: model.source for model in status.stored if model.complete}
    if match_model_name(name, available):
        return None
    offline = match_model_name(name, status.offline_models)
    return offline and (variant or offline)


def _pull_if_missing(client: Client, name: str, source: str) -> ModelEntry:
    """Return the model called `name`, after pulling it if no machine has it."""
    try:
        model = client.model(absolutize_if_path(name))
    except DaemonError as error:
        if error.code != "model_not_found":
            raise
        from pxd.models.catalog import match_abbreviation

        full_name = match_abbreviation(name, [model.name for model in client.status().stored])
        if full_name is None:
            return _pull(client, source)
        model = client.model(full_name)
    if not model.pulled:
        return _pull(client, model.id)
    if model.warning:
        warn(sanitize_message(model.warning))
    return model


def _pull(client: Client, source: str) -> ModelEntry:
    pulled = pull_model(client, {"model": source, "must_fit": True}, wait=True, quiet=False)
    return client.model(pulled.name)


def _print_embedding(client: Client, request: dict[str, Any], message: UserMessage | None) -> None:
    if message is None or message.images:
        raise UsageError(f"{request['model']} is an embedding model; give it a text to embed")
    body = request | {"input": message.text}
    response = client.post("/v1/embeddings", dict[str, Any], body)
    print(json.dumps(response["data"][0]["embedding"]))


def read_piped(encoding: str = "") -> str:
    """Return the text on stdin, or "" for a terminal. Raises `UsageError` for binary input."""
    if sys.stdin.isatty():
        return ""
    text = decode_input(
        sys.stdin.buffer.read(), "stdin", encoding, ". To attach an image, use --image"
    )
    # The first line keeps its indentation, which matters in code.
    return text.rstrip().lstrip("\n")


def _attach_images(paths: Sequence[str]) -> list[AttachedImage]:
    images = [read_image(path) for path in paths]
    for image in images:
        _print_note(f"Attached {image}")
    return images


def _build_message(typed: str, piped: str, attached: list[AttachedImage]) -> UserMessage | None:
    """Combine the command line and stdin into a message. Returns None for an interactive chat.

    Paths in `piped` are never opened, because that text may be untrusted.

    Raises `UsageError` if an image cannot be read or a prompt is missing.
    """
    if not typed and not piped:
        if sys.stdin.isatty():
            return None
        if not attached:
            raise UsageError("no prompt: pass one as an argument or on stdin")
    message = build_user_message(typed, attached, _print_note)
    return message._replace(text="\n\n".join(filter(None, (message.text, piped))))


def _advise_on_long_input(error: str) -> str:
    """Add the ways forward to the error for piped text that exceeds the context."""
    # The error's count of tokens is only a lower bound, but tokens have more than a byte each.
    context = re.search(r"length is (\d+) tokens", error)
    num_bytes = context[1] if context else "BYTES"
    shorten = f"Send only the end of the text: `... | tail -c {num_bytes} | pxd run`"
    longer = "Or use a longer context, if the model has one: `pxd set MODEL --context TOKENS`"
    return with_lines(error, shorten, "" if "--context" in error else longer)


def _print_note(text: str) -> None:
    Console(stderr=True, highlight=False, markup=False, soft_wrap=True).print(text, style=GREY)


def _print_completion(conversation: Conversation, message: UserMessage) -> None:
    timeout = math.inf if sys.stderr.isatty() else NOT_READY_TIMEOUT_S
    stream_to_stdout(conversation, message, timeout)
    if conversation.is_verbose:
        _print_note(conversation.last_stats.format_verbose())
    elif sys.stdout.isatty():
        Console(highlight=False).print(str(conversation.last_stats), style=GREY)

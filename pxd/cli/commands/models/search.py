"""`pxd search`: find models on the hub, and say which of them the cluster can run."""

from typing import Annotated

import typer
from rich.text import Text

from pxd.api_types.search import MAX_SEARCH_RESULTS, FoundModel, SearchResult
from pxd.cli import progress
from pxd.cli.autostart import start_if_needed
from pxd.cli.commands.models.recommendations import recommend
from pxd.cli.options import DataDir, Json, Node, build_help, fail, print_json, print_wrapped
from pxd.cli.output import show
from pxd.views.formats import format_size, sanitize
from pxd.views.tables import AMBER, GREEN, GREY, RED

HELP = build_help(
    "Recommend models that fit this cluster. With WORDS, search Hugging Face instead and show "
    "whether each result is supported and fits, most downloaded first.",
    ("pxd search", "recommend models"),
    ("pxd search qwen3 coder", "search by name"),
)


def search(
    terms: Annotated[
        list[str] | None, typer.Argument(metavar="WORDS", help="Parts of a model's name.")
    ] = None,
    limit: Annotated[
        int,
        typer.Option(
            metavar="N", min=1, max=MAX_SEARCH_RESULTS, help="Max results from Hugging Face."
        ),
    ] = 10,
    show_all: Annotated[
        bool, typer.Option("--all", help="Without WORDS: list all models that pxd knows.")
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    client = start_if_needed(node, data_dir).for_managing()
    if not terms:
        recommend(client, show_all=show_all, as_json=as_json)
        return
    body = {"words": " ".join(terms), "limit": limit}
    with progress.poll_in_background(client, lambda _: "searching Hugging Face", quiet=as_json):
        result = client.control("models/search", SearchResult, body, no_timeout=True)
    if as_json:
        print_json(result)
    elif result.models:
        lines: list[Text] = []
        for model in result.models:
            # Each name gets its own line, because names are long and users copy them.
            lines += [Text(sanitize(model.name)), _format_details(model)]
        show(*lines)
        print()
        print_wrapped("Chat with one: `pxd run MODEL`. Download only: `pxd pull MODEL`.")
    elif not result.error:
        print("No models found. Try fewer words.")
    if result.error:
        message = sanitize(result.error)
        if result.models and not as_json:
            message += "; the results above are from pxd's built-in list"
        fail(f"{message}. Check the network, HF_ENDPOINT and HF_HUB_OFFLINE")


def _format_details(model: FoundModel) -> Text:
    if model.runs == "no":
        return Text(f"  not supported: {sanitize(model.reason)}", RED)
    parts = [(format_size(model.size) if model.size else "size unknown", GREY)]
    missing_bytes = model.missing  # None if unknown
    if model.obstacle:
        parts.append((sanitize(model.obstacle), AMBER))
    elif missing_bytes:
        parts.append((f"needs {format_size(missing_bytes)} more memory", AMBER))
    elif missing_bytes == 0:
        context = f"{model.context // 1024}k" if model.context >= 1024 else model.context
        parts.append((f"fits, {context} context" if model.context else "weights fit", GREEN))
    if model.counts_on:
        parts.append((f"counts on the memory of {sanitize(model.counts_on)}", AMBER))
    parts.append(("supported", GREEN) if model.runs == "yes" else ("may be supported", AMBER))
    if model.vision:
        parts.append(("vision", GREEN))
    if model.gated:
        parts.append(("needs HF_TOKEN", AMBER))
    parts.append(
        ("built-in list" if model.downloads is None else _format_downloads(model.downloads), GREY)
    )
    return Text("  ") + Text(" · ", GREY).join(Text(*part) for part in parts)


def _format_downloads(count: int) -> str:
    if count >= 1_000_000:
        return f"{count / 1e6:.1f}M downloads"
    return f"{count // 1000}k downloads" if count >= 1000 else f"{count} downloads"

"""`pxd pull` and `pxd rm`: download the files of a model, and delete them."""

import os
import shlex
import sys
from collections.abc import Mapping
from functools import partial
from typing import Annotated

import msgspec
import typer

from pxd.api_types.status import ClusterStatus, Progress
from pxd.api_types.stored import PulledModelView, RemovedModel
from pxd.cli import progress
from pxd.cli.autostart import start_if_needed
from pxd.cli.commands.models.options import Model, absolutize_if_path, resolve_model_source
from pxd.cli.http_client import Client, DaemonError
from pxd.cli.options import DataDir, Json, Node, UsageError, build_help, print_result
from pxd.cluster.aliases import find_spelling
from pxd.cluster.model_names import shortest_unique_name, split_adapter
from pxd.machine.hardware import nvidia_capabilities
from pxd.machine.install_advice import suggest_sglang
from pxd.views.chat_models import capabilities_by_model
from pxd.views.formats import sanitize
from pxd.views.messages import sanitize_message
from pxd.views.stored import describe_removal

HELP = build_help(
    "Download a model to this machine without loading it, or update it. Other machines copy the "
    "layers they need from here.",
    ("pxd pull qwen3:8b", "a name from `pxd search`"),
    ("pxd pull unsloth/Qwen3-4B-GGUF:Q4_K_M", "a GGUF file on Hugging Face"),
    ("pxd pull ~/models/tiny.gguf", "a local file or directory, used in place"),
    ("pxd pull Qwen/Qwen3-8B --adapter ./sql", "merge a LoRA adapter into a copy named sql"),
)
RM_HELP = build_help(
    "Remove models from all machines, after their running requests finish. Only files that pxd "
    "downloaded or created are deleted. Offline machines delete theirs when they reconnect. "
    "Removing a variant deletes no files.",
    ("pxd rm qwen3:8b", ""),
    ("pxd rm qwen3:8b --from laptop", "free one machine's disk"),
)


def pull(
    name: Model,
    adapter: Annotated[
        str | None,
        typer.Option(
            "--adapter",
            metavar="ADAPTER",
            help="Create a copy with this mlx-lm or PEFT LoRA adapter merged in: a directory or a "
            "Hugging Face id.",
        ),
    ] = None,
    merged_name: Annotated[
        str,
        typer.Option("--name", metavar="NAME", help="Name that copy. Default: the adapter's name."),
    ] = "",
    replace: Annotated[
        bool,
        typer.Option("--replace", help="Update without keeping the old files to go back to."),
    ] = False,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="Cancel a download or update. A new model is deleted.")
    ] = False,
    no_wait: progress.NoWait = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if merged_name and adapter is None:
        raise UsageError("--name needs --adapter; `pxd cp MODEL NAME` adds a second name")
    source = resolve_model_source(name, adapter)
    body: dict[str, object] = {"model": source, "name": merged_name}
    client = start_if_needed(node, data_dir).for_managing()
    if cancel:
        result = client.control("models/cancel", PulledModelView, {"model": body["model"]})
        text = " ".join((f"Cancelled the pull of {result.name}.", *result.notes))
        print_result(result, sanitize(text), as_json=as_json)
        return
    replacing = body | {"replace": True}
    try:
        result = pull_model(client, replacing if replace else body, wait=not no_wait, quiet=as_json)
    except DaemonError as error:
        if error.code != "no_room_for_both" or as_json or not sys.stdin.isatty():
            raise
        typer.confirm(f"{sanitize(str(error))}.\nReplace them?", abort=True)
        result = pull_model(client, replacing, wait=not no_wait, quiet=False)
    model = sanitize(result.name)
    if result.state == "here":
        status = client.status()
        hint = _format_usage_hint(status, result.name) if result.fits else " It does not fit now."
        shares = f", a variant of {sanitize(result.variant_of)}" if result.variant_of else ""
        text = f"Pulled {model}{shares}.{hint}"
        formats = {stored.name: stored.details.format for stored in status.stored}
        if formats.get(status.model_of(result.name)) == "safetensors":
            text = f"{text}\n{suggest_sglang(nvidia_capabilities())}".rstrip()
    else:
        text = f"Pulling {model} in the background. `pxd list` shows the progress."
    if adapter is None and os.path.isabs(source):
        text += f"\npxd reads {sanitize(source)} in place, so do not move or delete it."
    print_result(result, text, as_json=as_json)


def _format_usage_hint(status: ClusterStatus, name: str) -> str:
    """Say how to use a model, or return "" if its capabilities are not known yet."""
    capabilities = capabilities_by_model(status).get(name, [])
    if "completion" in capabilities:
        return f" Chat with it: `pxd run {shlex.quote(sanitize(name))}`"
    if "rerank" in capabilities:
        return " Use it with /v1/rerank; see `pxd help apps`."
    if "embedding" in capabilities:
        return " Use it with /v1/embeddings; see `pxd help apps`."
    return ""


def pull_model(
    client: Client, body: Mapping[str, object], *, wait: bool, quiet: bool
) -> PulledModelView:
    """Add a model to the node and, if `wait` is set, show the progress until it is there."""
    source = str(body["model"])
    base, adapter = split_adapter(source)
    words = [base, "--adapter", adapter] if adapter else [source]
    undo = "" if body.get("replace") else f"pxd pull {shlex.join(words)} --cancel"
    with progress.exit_on_ctrl_c("the pull continues in the background", undo=undo):
        added = call_with_progress(client, "add", PulledModelView, body, quiet=quiet)
        for note in added.notes:
            typer.echo(sanitize_message(note), err=True)
        if not wait or added.state == "here":
            return added
        pulled = wait_for_pull(client, added.variant_of or added.name, quiet=quiet)
    for note in pulled.notes:
        if note not in added.notes:
            typer.echo(sanitize(note), err=True)
    return msgspec.structs.replace(
        pulled, name=added.name, fits=added.fits, variant_of=added.variant_of
    )


def wait_for_pull(client: Client, name: str, *, quiet: bool) -> PulledModelView:
    status = progress.poll_until_done(
        client, lambda status: _pull_progress(status, name), quiet=quiet
    )
    return _find_pull(status, name)


def rm(
    names: Annotated[list[str], typer.Argument(metavar="MODEL...", help="Names from `pxd list`.")],
    machine: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="MACHINE",
            help="Keep the model, and free only this machine's copy of layers that others have.",
        ),
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    client = Client(node, data_dir).for_managing()
    if len(names) > 1:
        # A model can go only after its variants.
        variants = client.status().variants
        names = sorted(names, key=lambda name: find_spelling(name, variants) is None)
    results = [_remove(client, name, machine, as_json=as_json) for name in names]
    if any(copy.error for result in results for copy in result.copies):
        raise typer.Exit(1)


def _remove(client: Client, name: str, machine: str | None, *, as_json: bool) -> RemovedModel:
    text = f"removing {sanitize(name)} once its requests finish"
    body = {"model": absolutize_if_path(name)}
    if machine is not None:
        body["node"] = machine
    try:
        with (
            progress.exit_on_ctrl_c("the removal continues, and cannot be undone"),
            progress.poll_in_background(client, lambda _: text, quiet=as_json),
        ):
            result = client.control("models/remove", RemovedModel, body, no_timeout=True)
    except DaemonError as error:
        if error.code != "partial_name" or as_json or not sys.stdin.isatty():
            raise
        from pxd.models.catalog import match_model_name

        sources = {model.name: model.source or model.name for model in client.status().stored}
        full_name = match_model_name(name, sources)
        if full_name is None:
            raise
        question = f"Remove {full_name} from {machine or 'all machines'}?"
        typer.confirm(sanitize(question), abort=True, err=True)
        return _remove(client, full_name, machine, as_json=False)
    print_result(result, "\n".join(describe_removal(result)), as_json=as_json)
    return result


def call_with_progress[ResponseT](
    client: Client,
    verb: str,
    response_type: type[ResponseT],
    body: Mapping[str, object],
    *,
    quiet: bool,
    source: str = "",
) -> ResponseT:
    """Call a route that makes the daemon look up a model, which takes minutes for a large one.
    That is `source`, or else the body's `model`."""
    find_progress = partial(_find_lookup_progress, source or str(body["model"]))
    with progress.poll_in_background(client, find_progress, quiet=quiet):
        return client.control(f"models/{verb}", response_type, body, no_timeout=True)


def _find_lookup_progress(source: str, status: ClusterStatus) -> str | Progress:
    """Return the progress of the lookup of `source`, whose model's name is not known yet."""
    from pxd.models.catalog import match_model_name

    parts = [part for part in (source, *split_adapter(source)) if part]
    sources = {name: name for name in status.progress}
    sources |= {download.model: download.repository for download in status.downloads}
    for part in parts:
        for name in (shortest_unique_name(part), match_model_name(part, sources) or ""):
            if name in status.progress:
                return status.progress[name]
    return "Checking the model" if status.describing else Progress()


def _find_pull(status: ClusterStatus, name: str) -> PulledModelView:
    for view in status.added:
        if view.name == name:
            return view
    # The update of a split model is listed only until it is done.
    if any(model.name == name and model.complete for model in status.stored):
        return PulledModelView(name=name, state="here", progress=1.0)
    raise progress.CannotProceed(f"{sanitize(name)} was removed during the download")


def _pull_progress(status: ClusterStatus, name: str) -> Progress | None:
    """Return the progress of a download, or None once it is complete."""
    view = _find_pull(status, name)
    if view.state == "failed":
        raise progress.CannotProceed(
            f"cannot pull {sanitize(name)}: {sanitize_message(view.reason)}"
        )
    return None if view.state == "here" else status.progress.get(name, Progress())

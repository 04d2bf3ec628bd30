"""`pxd models`: choose the models that the cluster serves; gathers the other subcommands."""

import time
from functools import partial
from typing import Annotated, get_args

import typer

from pxd.cli import progress
from pxd.cli.context_option import context_tokens
from pxd.cli.http_client import Client
from pxd.cli.models import add_remove, listing, search, settings
from pxd.cli.models.options import (
    Adapter,
    Called,
    Model,
    Prefer,
    Quantize,
    WithVision,
    checked_bits,
    checked_preference,
    known_model,
    resolved_model,
    vision_setting,
)
from pxd.cli.models.recommendations import recommend
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    UsageError,
    fail,
    print_wrapped,
    say,
    with_examples,
)
from pxd.cluster.model_choice import AUTO, OFF
from pxd.views.formats import clean
from pxd.views.groups import group_notes
from pxd.views.operation_types import ModelChoiceResult
from pxd.views.progress import Progress
from pxd.views.status_text import StatusText, format_context, model_sentence
from pxd.views.status_types import ClusterStatus, ModelView
from pxd.wire import KvBits

USE_HELP = with_examples(
    "Load a model and pin it: it stays loaded, beside the other pinned ones if memory allows. "
    "All nodes remember it.",
    ("pxd models use Qwen/Qwen3-8B", "in addition to the others; waits until it is loaded"),
    ("pxd models use --only demo", "replaces the others once it is loaded"),
    ("pxd models use Qwen/Qwen3-8B --quantize 4", "makes Qwen3-8B-4bit and pins that"),
    ("pxd models use Qwen/Qwen3-8B --adapter ./sql", "merges them as sql and pins that"),
    ("pxd models use Qwen/Qwen3-8B --draft Qwen/Qwen3-0.6B", "speculative decoding"),
    ("pxd models use Qwen/Qwen3-8B --context 32k", "or says how much memory is missing"),
    ("pxd models use qwen3.5:9b --no-vision", "text only, in less memory"),
    ("pxd models use Qwen/Qwen3-8B --prefer latency", "one answer as fast as possible"),
)
STOP_HELP = with_examples(
    "Unload a model, and no longer pin it. Its running requests end within seconds. "
    "It stays on disk, and the next request for it loads it again.",
    ("pxd models stop demo", "by the name that `pxd models list` shows"),
)

TIMING_S = 10.0
"""How long `use` waits for links to be timed, so that it can say whether there is a group."""

app = typer.Typer(callback=recommend, invoke_without_command=True, rich_markup_mode=None)


@app.command("use", help=USE_HELP, short_help="Load a model and pin it.")
def use(
    name: Model,
    only: Annotated[bool, typer.Option("--only", help="Unload the other pinned models.")] = False,
    adapter: Adapter = None,
    called: Called = "",
    quantize: Quantize = None,
    trust_remote_code: Annotated[
        bool | None,
        typer.Option(
            "--trust-remote-code/--no-trust-remote-code",
            help="Let the tokenizer's own code run on this node, from now on. It can do anything "
            "that you can.",
            show_default=False,
        ),
    ] = None,
    draft: Annotated[
        str,
        typer.Option(
            metavar="D|auto|off",
            help="The draft model for speculative decoding; it must have the same vocabulary. "
            "auto picks one that is loaded or was pulled.",
        ),
    ] = "",
    context: Annotated[
        str | None,
        typer.Option(
            metavar="TOKENS|auto",
            help="The context, such as 32768 or 32k. auto, the default, takes as much of "
            "the model's own as fits.",
        ),
    ] = None,
    kv_bits: Annotated[
        int | None,
        typer.Option(
            metavar="8|16",
            help="With 8, the KV cache holds almost twice as many tokens, and answers change a "
            "little. 16 is the default.",
        ),
    ] = None,
    vision: WithVision = None,
    prefer: Prefer = None,
    no_wait: progress.NoWait = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if trust_remote_code is not None and (quantize is not None or adapter):
        raise UsageError(
            "--trust-remote-code goes with neither --quantize nor --adapter: "
            "a copy made here never runs remote code"
        )
    client, model = Client(node, data_dir), resolved_model(name, adapter, called)
    draft = draft if draft in ("", AUTO, OFF) else resolved_model(draft)
    if quantize is not None and no_wait:
        raise UsageError(
            "--no-wait does not go with --quantize: the copy can be loaded once it is made"
        )
    body = {
        "model": model,
        "name": called,
        "only": only,
        "trust_remote_code": trust_remote_code,
        "draft": draft,
        "quantize": checked_bits(quantize),
        "context": None if context is None else context_tokens(context),
        "kv_bits": _kv_bits(kv_bits),
        "vision": vision_setting(vision),
        "prefer": checked_preference(prefer),
    }
    result = add_remove.call_with_progress(client, "use", ModelChoiceResult, body, quiet=as_json)
    say(result, _chosen(result), as_json=as_json)
    if no_wait:
        return
    served = partial(_until_served, chosen=result)
    status = progress.wait(client, served, quiet=as_json)
    if only and result.outgoing:
        progress.wait(client, partial(_until_ended, chosen=result), quiet=as_json)
        status = progress.wait(client, served, quiet=as_json)
    if result.options.prefer == "latency":
        until = time.monotonic() + TIMING_S
        decided = partial(_until_decided, served=served, name=result.model, until=until)
        status = progress.wait(client, decided, quiet=as_json)
    [view] = (each for each in status.models if each.name == result.model)
    if view.context < view.options.context:
        fail(f"{clean(view.name)} lacks the context asked for. {clean(view.context_note)}")
    if vision and view.why_no_images:
        fail(f"{clean(view.name)} takes no images: {clean(view.why_no_images)}")
    if not as_json:
        _print_served(view)
        for note in group_notes(view, StatusText(status).place):
            print_wrapped(f"{note[0].upper()}{note[1:]}.")


def _print_served(model: ModelView) -> None:
    for lack in model.lacks:
        print_wrapped(f"Note: {clean(lack)}")
    if model.context_note:
        print_wrapped(
            f"{'Warning' if model.context_warning else 'Note'}: {clean(model.context_note)}"
        )
    but = f", but {clean(model.warning)}" if model.warning else ""
    print_wrapped(f"{clean(model.name)} is loaded with {format_context(model)}{but}.")


@app.command("stop", help=STOP_HELP, short_help="Unload a model and unpin it.")
def stop(
    name: Model,
    no_wait: progress.NoWait = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    client = Client(node, data_dir)
    result = client.control("models/stop", ModelChoiceResult, {"model": known_model(name)})
    model = clean(result.model)
    if as_json or no_wait or not result.on_demand:
        goes = f"{model} is being unloaded." if result.changed else f"{model} is not loaded."
        say(result, goes if result.on_demand else _chosen(result), as_json=as_json)
    if no_wait:
        return

    def view(status: ClusterStatus) -> ModelView | None:
        return next((each for each in status.models if each.name == result.model), None)

    def left(status: ClusterStatus) -> str:
        found = view(status)
        if found is None or (
            found.on_demand and found.state != "stopping" and found.keep_alive != 0
        ):
            return ""
        return f"{model} is being unloaded"

    status = progress.wait(client, left, quiet=as_json)
    if as_json:
        return
    if view(status):
        print_wrapped(f"A new request has asked for {model}, so it stays loaded until it is idle.")
    else:
        print_wrapped(f"{model} is unloaded; the next request for it loads it again.")


app.command("list", help=listing.LIST_HELP, short_help="Show models and disks.")(
    listing.list_models
)
app.command("search", help=search.HELP, short_help="Find models on Hugging Face.")(search.search)
app.command("add", help=add_remove.ADD_HELP, short_help="Download a model to this machine.")(
    add_remove.add
)
app.command("remove", help=add_remove.REMOVE_HELP, short_help="Remove a model from all machines.")(
    add_remove.remove
)
app.command("show", help=settings.SHOW_HELP, short_help="Show a model's settings.")(
    settings.show_settings
)
app.command("set", help=settings.SET_HELP, short_help="Set system prompt, sampling, aliases.")(
    settings.set_settings
)
app.command("unset", help=settings.UNSET_HELP, short_help="Remove settings or aliases.")(
    settings.unset_settings
)


def _kv_bits(bits: int | None) -> int | None:
    if bits is not None and bits not in get_args(KvBits):
        raise UsageError(f"--kv-bits: give 8 or 16, not {bits}")
    return bits


def _chosen(result: ModelChoiceResult) -> str:
    names = ", ".join(map(clean, result.names))
    ending = ", ".join(map(clean, result.outgoing))
    text = f"Pinned: {names}" + (f", in place of {ending}." if ending else ".")
    text = text if names else "No model is pinned."
    if left_out := ", ".join(map(clean, result.left_out)):
        text += f"\n{clean(result.model)} has settings that pxd ignores: {left_out}."
    return "\n".join((*map(clean, result.notes), text))


def _until_ended(status: ClusterStatus, chosen: ModelChoiceResult) -> str:
    """Until the outgoing models stop, they serve the requests that name no model. Until they are
    gone, they hold memory that the chosen one may need for its context."""
    cramped = any(m.name == chosen.model and m.context < m.max_context for m in status.models)
    going = (each for each in status.models if each.name in chosen.outgoing)
    left = [each.name for each in going if each.state == "serving" or cramped]
    return f"unloading {clean(left[0])}" if left else ""


def _until_decided(
    status: ClusterStatus, served: progress.Left, name: str, until: float
) -> str | Progress:
    """Say what is left until a group is loaded or turned down. After `until`, only loading
    counts."""
    if left := served(status):
        return left
    [model] = (each for each in status.models if each.name == name)
    states = {stage.state for line in model.pipelines for stage in line}
    if states & {"planned", "loading", "testing"}:
        return status.progress.get(name, Progress())
    return model.why_no_group if model.group_pending and time.monotonic() < until else ""


def _until_served(status: ClusterStatus, chosen: ModelChoiceResult) -> str | Progress:
    """Say what is still missing; empty once the model is served. Raises
    `progress.CannotProceed`."""
    name = chosen.model
    model = next((each for each in status.models if each.name == name), None)
    if model is None or model.options != chosen.options:
        return status.progress.get(name, Progress())
    if model.state == "serving" and model.pipelines:
        starting = any(stage.state != "ready" for stage in model.pipelines[0]) and model.retiring
        return status.progress.get(name, "") if starting else ""
    if model.is_blocked:
        state = "cannot be loaded" if model.state == "failed" else "does not fit"
        still = [f"it stays loaded with {format_context(model)}"] if model.context else []
        reason = "; ".join((model.reason, *model.lacks, *still))
        raise progress.CannotProceed(f"{clean(name)} {state}: {clean(reason)}")
    return status.progress.get(name) or f"{model_sentence(model)}: {clean(model.reason)}"

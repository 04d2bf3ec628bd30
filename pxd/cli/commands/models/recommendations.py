"""`pxd search` without words: recommend models for the machines of the cluster."""

import shlex

from rich.console import RenderableType

from pxd.api_types.search import TOY, Recommendation
from pxd.cli.http_client import Client
from pxd.cli.options import print_json, print_wrapped
from pxd.cli.output import screen_width, show
from pxd.machine.install_advice import how_to_add
from pxd.views.formats import format_estimate, format_size, sanitize
from pxd.views.tables import Column, build_table

NUM_SHOWN_BY_DEFAULT = 8
MAX_SMALL_BYTES = 4 << 30


def recommend(client: Client, *, show_all: bool, as_json: bool) -> None:
    models = client.control("recommendations", list[Recommendation], no_timeout=True)
    if as_json:
        print_json(models)
        return
    if not models:
        print("No machine has memory for models. See `pxd status`, or add one with `pxd invite`.")
        return
    chat_models = [model for model in models if not model.encoder]
    shown = chat_models if show_all else chat_models[:NUM_SHOWN_BY_DEFAULT]
    show(_chat_table(shown), "")
    if all(model.missing for model in shown):
        print("None of these fits in the memory that pxd may use. `pxd invite` adds a machine.")
    else:
        print("Speeds are estimates for a coding agent's prompts (in) and answers (out).")
    for machines in dict.fromkeys(model.counts_on for model in shown if model.counts_on):
        names = ", ".join(model.name for model in shown if model.counts_on == machines)
        print_wrapped(f"These count on the memory of {sanitize(machines)}: {names}.")
    if any(model.kv_bits == 8 for model in shown):
        print("* Keeps the context in 8 bits, so that more fits (`--kv-bits 8`).")
    if any(model.is_dequantized for model in shown):
        print("Some models need more memory than their size, as these machines dequantize them.")
    if any(model.needs_faster_engine for model in shown):
        print_wrapped(
            "The only engine here is MLX, which on Linux may take seconds for each token. For a "
            f"much faster one, {how_to_add('llama.cpp')}, then `pxd restart`."
        )
    if shown and not shown[0].missing:
        _print_first_step(chat_models)
    if not show_all:
        print("`pxd search --all` shows the rest, and models for document search.")
    elif encoders := [model for model in models if model.encoder]:
        show("", _encoder_table(encoders), "")
        print("These are for document search, and run alongside a chat model.")
    print("`pxd search WORDS` searches Hugging Face. `pxd list` shows your models.")


def _print_first_step(models: list[Recommendation]) -> None:
    """Say how to try the best of `models`, or a small one if that is too slow."""
    first = models[0]
    if first.slow:
        print_wrapped(f"On these machines, {first.name} is too slow for a coding agent.")
        for model in models:
            is_faster = model.prompt_tokens_per_s > first.prompt_tokens_per_s
            is_small = model.size < min(first.size, MAX_SMALL_BYTES)
            if is_small and is_faster and model.good_at != TOY:
                print_wrapped(
                    f"For a quicker start, try a small one ({format_size(model.size)}): "
                    f"`pxd run {shlex.quote(model.name)}`"
                )
                return
    print(f"To try the first one: `pxd run {shlex.quote(first.name)}`")


def _chat_table(models: list[Recommendation]) -> RenderableType:
    return build_table(
        Column("model", [model.name for model in models]),
        Column("quantization", [_format_quantization(model) for model in models]),
        Column("download", [format_size(model.size) for model in models], align_right=True),
        Column("context", [_format_context(model) for model in models], align_right=True),
        Column("tokens per second", [_format_speed(model) for model in models]),
        Column("good at", [_format_strengths(model) for model in models], priority=1, min_width=16),
        width=screen_width(),
    )


def _encoder_table(models: list[Recommendation]) -> RenderableType:
    return build_table(
        Column("model", [model.name for model in models]),
        Column("for", [model.encoder for model in models]),
        Column(
            "memory", [format_size(model.memory) for model in models], priority=1, align_right=True
        ),
        Column("on this cluster", [_format_speed(model) for model in models]),
        Column("good at", [model.good_at for model in models], min_width=8),
        width=screen_width(),
    )


def _format_quantization(model: Recommendation) -> str:
    return f"{model.quantization}*" if model.kv_bits == 8 else model.quantization


def _format_strengths(model: Recommendation) -> str:
    # In front, since narrow screens cut the end.
    return f"images, {model.good_at}" if model.vision else model.good_at


def _format_context(model: Recommendation) -> str:
    return f"{model.context // 1024}k" if model.context else "-"


def _format_speed(model: Recommendation) -> str:
    if model.missing:
        return f"needs {format_size(model.missing)} more"
    if model.encoder:
        return f"fits, {model.context:,} tokens"
    return (
        f"{format_estimate(model.prompt_tokens_per_s):>6} in, "
        f"{format_estimate(model.tokens_per_s):>3} out"
    )

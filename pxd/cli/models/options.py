"""Defines and checks the arguments that name a model, which several commands share."""

from contextlib import suppress
from typing import Annotated, get_args

import typer

from pxd.cli.options import (
    UsageError,
)
from pxd.cli.start import resolve_model
from pxd.cluster.model_names import with_adapter, without_affixes
from pxd.views.operation_types import BITS
from pxd.wire import Preference

Model = Annotated[
    str,
    typer.Argument(
        metavar="NAME",
        help="`demo`, a directory, a GGUF file, a Hugging Face id, also of GGUF files "
        "(OWNER/REPO:Q4_K_M), or a name from `pxd models` or `pxd models list --local`.",
    ),
]
Quantize = Annotated[
    int | None,
    typer.Option(
        "--quantize",
        metavar="BITS",
        help="Quantise to 2, 3, 4, 5, 6 or 8 bits per weight, for a cluster that runs MLX. The "
        "copy is named NAME-BITSbit. Other clusters take a GGUF file instead.",
    ),
]
Adapter = Annotated[
    str | None,
    typer.Option(
        "--adapter",
        metavar="ADAPTER",
        help="Merge this mlx-lm or PEFT LoRA adapter, a directory or a Hugging Face id. The copy "
        "is named after the adapter.",
    ),
]
WithVision = Annotated[
    bool | None,
    typer.Option(
        "--vision/--no-vision",
        help="--no-vision saves the memory of the vision encoder, and the model takes no images. "
        "By default the encoder is left out only if the model needs the room; --vision keeps it.",
        show_default=False,
    ),
]
Prefer = Annotated[
    str | None,
    typer.Option(
        metavar="latency|throughput",
        help="latency makes one answer as fast as possible, with tensor parallelism where that "
        "pays. throughput, the default, serves most tokens per second in all.",
    ),
]
Called = Annotated[
    str,
    typer.Option(
        "--name", metavar="NAME", help="Another name for the model merged with --adapter."
    ),
]


def resolved_model(name: str, adapter: str | None = None, called: str = "") -> str:
    """Make the paths of directories absolute. Raises `UsageError` for one that is missing."""
    if called and adapter is None:
        raise UsageError("--name goes with --adapter: other models have names already")
    try:
        model = resolve_model(name)
        # Ollama's users write hf.co/OWNER/NAME:latest.
        model = model if model.startswith("/") else without_affixes(model)
        adapter = adapter and resolve_model(adapter)
    except ValueError as error:
        raise UsageError(str(error)) from error
    if adapter and "/" not in adapter:
        raise UsageError(f"--adapter: there is no directory {adapter!r}, and hub ids have an owner")
    return with_adapter(model, adapter) if adapter else model


def known_model(name: str) -> str:
    """Like `resolved_model`, but for a model whose directory may be gone, or that is just named."""
    if name.startswith(".") or "/" in name:
        with suppress(ValueError):
            return resolve_model(name)
    return name


def vision_setting(flag: bool | None) -> str | None:
    return None if flag is None else "on" if flag else "off"


def checked_preference(prefer: str | None) -> str | None:
    if prefer is not None and prefer not in get_args(Preference):
        raise UsageError(f"--prefer: give latency or throughput, not {prefer!r}")
    return prefer


def checked_bits(bits: int | None) -> int | None:
    if bits is not None and bits not in BITS:
        raise UsageError(f"--quantize: MLX supports {', '.join(map(str, BITS))} bits, not {bits}")
    return bits

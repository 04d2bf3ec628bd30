"""What experts and recurrent layers cost on a CPU, per active weight."""

import math
import statistics
import time
from pathlib import Path
from typing import Annotated, Any

import typer

from pxd.executors.model_files import open_files
from pxd.executors.protocol import LoadSpec
from tests.executors.pipeline import Pipeline, new_engine

MAX_TOKEN_RATIO, MAX_PROMPT_RATIO = 2.0, 2.5
DECODES = 16


def weights(
    models: Annotated[list[Path], typer.Argument(metavar="DENSE OTHER...")],
    layers: Annotated[int, typer.Option(help="How many of the first layers to run.")] = 4,
    prompt: Annotated[int, typer.Option(help="The tokens of a prompt.")] = 256,
    rounds: Annotated[int, typer.Option(help="How often the models take turns.")] = 3,
) -> None:
    """CPU time per active weight on PyTorch with one thread, against the first model.

    Fails if a token takes over 2 times as long, or a token of a prompt over 2.5 times. Models need
    more than --layers layers: with so few, `lm_head` would hide what they cost.
    """
    import torch

    torch.set_num_threads(1)
    stages = [_load(model, layers) for model in models]
    counts = [_active_weights(model, layers) for model in models]
    samples = [[_seconds(stage, prompt) for stage in stages] for _ in range(rounds)]
    print(f"{'':24}{'active':>8}{'token':>12}{'ratio':>7}{'of a prompt':>14}{'ratio':>7}")
    missed = False
    for index, (model, count) in enumerate(zip(models, counts, strict=True)):
        line = f"{model.name:24}{count / 1e6:6.0f} M"
        for kind, (width, limit) in enumerate(((9, MAX_TOKEN_RATIO), (11, MAX_PROMPT_RATIO))):
            own, dense = (min(turn[n][kind] for turn in samples) for n in (index, 0))
            ratio = own / count / (dense / counts[0])
            line += f"{1000 * own:{width}.2f} ms{ratio:7.2f}"
            missed |= ratio > limit
        print(line)
    raise typer.Exit(int(missed))


def _load(model: Path, layers: int) -> Pipeline:
    if open_files(model).layers <= layers:
        raise typer.BadParameter(f"{model} needs more than {layers} layers; lower --layers")
    engine = new_engine("torch")
    engine.load(LoadSpec(path=str(model), start=0, end=layers, kv_bytes=1 << 27), lambda _: None)
    return Pipeline([engine])


def _active_weights(model: Path, layers: int) -> float:
    from pxd.executors.torch.skeleton import make_skeleton, read_config
    from pxd.executors.torch.split import find_layers

    config: Any = read_config(model)
    _, found = find_layers(make_skeleton(config), config.num_hidden_layers)
    chosen: Any = getattr(config, "num_experts_per_tok", None) or getattr(
        config, "top_k_experts", 0
    )
    return math.fsum(
        weight.numel() * (chosen / len(weight) if ".experts." in name else 1)
        for name, weight in found[:layers].named_parameters()
    )


def _seconds(stage: Pipeline, prompt: int) -> tuple[float, float]:
    """For a token after a prompt, and for each token of that."""

    def step(position: int, count: int) -> float:
        began = time.process_time()
        stage.step([(1, position, range(position, position + count), 0)])
        return (time.process_time() - began) / count

    prefill = step(0, prompt)
    decode = statistics.median(step(prompt + n, 1) for n in range(DECODES))
    stage.release([1])
    return decode, prefill

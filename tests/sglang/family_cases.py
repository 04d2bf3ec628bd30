"""The families that are tested on SGLang, and their reference outputs."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

from pxd.cluster.records import FastPath
from pxd.executors.protocol import LoadSpec
from tests.executors.families import FAMILIES, LAYERS, Family, Reference
from tests.executors.scheduled import ScheduledPipeline
from tests.sglang.as_gpu import as_gpu
from tests.sglang.remote import RemoteEngine

KV_BYTES = 4 << 20
WITH_GRAPHS = (FastPath("cuda-graphs", ""),)


def make_reference(family: Family, path: Path) -> Reference:
    return Reference(family, path, "sglang")


_MINIMAX = {"scoring_func": "sigmoid", "use_routing_bias": True, "qk_norm_type": "per_layer"}
OTHERS = {
    "deepseek_v3": FAMILIES["DeepSeek V3, Kimi K2"],
    "glm4_moe": Family("glm4_moe"),
    "glm4_moe_lite": Family("glm4_moe_lite"),
    "llama": FAMILIES["Llama 3"],
    "minimax_m2": Family("minimax", FAMILIES["MiniMax M2"].changes | _MINIMAX),
    "mistral": Family("llama", {"model_type": "mistral", "sliding_window": None}),
    "mixtral": Family("mixtral"),
    "qwen2": Family("qwen2"),
    "qwen3_moe": FAMILIES["Qwen3-Coder"],
}


@contextmanager
def loaded(
    path: Path, cuts: Sequence[int], kinds: Sequence[str], num_gpus: int = 1
) -> Iterator[ScheduledPipeline]:
    engines, infos = [], []
    pipeline = ScheduledPipeline(engines, infos)
    with ExitStack() as stack:
        for index, (start, end) in enumerate(pairwise([0, *cuts, LAYERS])):
            kind = kinds[index % len(kinds)]
            engine = RemoteEngine(
                kind, [as_gpu] * (kind == "sglang"), partial(pipeline.report, index)
            )
            engines.append(stack.enter_context(closing(engine)))
            spec = LoadSpec(
                path=str(path),
                start=start,
                end=end,
                kv_bytes=KV_BYTES,
                num_gpus=num_gpus if kind == "sglang" else 1,
                offload_bytes=KV_BYTES,
                offload_directory=str(path.parent / f"offloaded-{index}-{num_gpus}"),
            )
            infos.append(engine.load(spec, lambda _: None))
            assert kind != "sglang" or infos[-1].fast_paths == WITH_GRAPHS
        yield pipeline

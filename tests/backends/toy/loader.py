"""Reads the tensors of a stage, and nothing else."""

from pathlib import Path

from pxd.executors.protocol import LoadSpec, Progress
from pxd.machine.hardware import memory_available
from pxd.models.formats.safetensors import read_header
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.wire import Tensor
from pxd.worker.loading.model_files import check_tensors, open_stage_files
from pxd.worker.loading.stage_memory import cache_capacity
from tests.backends.toy.describe import read_config, shapes_of
from tests.backends.toy.runner import ToyRunner
from tests.backends.toy.tensors import from_wire


def load_runner(spec: LoadSpec, progress: Progress) -> ToyRunner:
    checkpoint, path, layers = open_stage_files(spec), Path(spec.path), range(spec.start, spec.end)
    hf = read_config(path)
    shapes, weights = shapes_of(hf, layers), {}
    for file in checkpoint.files_for(spec.start, spec.end):
        data = memoryview((path / file).read_bytes())
        data = data[8 + int.from_bytes(data[:8], "little") :]
        for name, info in read_header(path / file).items():
            if name in shapes:
                tensor = Tensor(info.dtype.lower(), info.shape)
                weights[name] = from_wire(tensor, data[slice(*info.data_offsets)])
    check_tensors(
        "the toy",
        checkpoint,
        misshapen=[name for name, weight in weights.items() if weight.shape != shapes[name]],
        lacking=shapes.keys() - weights.keys(),
        unused=checkpoint.shards.keys() - shapes_of(hf, range(checkpoint.layers)).keys(),
    )
    sizes = CacheSizes(hf.kv_bytes * len(layers), 0, hf.hidden_size)
    num_blocks, _ = cache_capacity(sizes, spec.kv_bytes, memory_available(), checkpoint.context)
    progress(1.0)
    return ToyRunner(hf, weights, layers, num_blocks)

"""What a stage takes while it loads and while it runs steps."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import psutil
import pytest

from pxd.executors.protocol import LoadSpec
from pxd.machine import hardware
from pxd.machine.process import memory
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import NewRequest, Row
from pxd.worker.backend import Backend
from pxd.worker.sampling.sampler import Sampler
from pxd.worker.step_size import max_step_samples
from tests.backends.pipeline import Pipeline

torch = pytest.importorskip("torch")

from torch.multiprocessing.reductions import StorageWeakRef  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402
from torch.utils._pytree import tree_leaves  # noqa: E402

from pxd.backends.torch.attention import AttentionParams  # noqa: E402
from pxd.backends.torch.kv_cache import KVShape, TorchKVCache  # noqa: E402
from pxd.backends.torch.ops import TorchOps  # noqa: E402
from pxd.backends.torch.paged_attention import PagedAttention  # noqa: E402
from pxd.worker.runner import ForwardBatch  # noqa: E402
from tests.support.torch_models import make_torch_model  # noqa: E402

MIB, CPU = 1 << 20, torch.device("cpu")

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc and needs glibc")


def peak_of_tensors(run: Callable[[], object]) -> int:
    """The max bytes of the tensors that `run` makes and holds at once, whatever the allocator."""
    made: dict[StorageWeakRef, int] = {}
    totals = []

    class Counting(TorchDispatchMode):
        def __torch_dispatch__(self, function, _types, args=(), kwargs=None):
            for tensor in tree_leaves(args):
                if isinstance(tensor, torch.Tensor):
                    made.setdefault(StorageWeakRef(tensor.untyped_storage()), 0)
            result = function(*args, **kwargs or {})
            for tensor in tree_leaves(result):
                if isinstance(tensor, torch.Tensor):
                    storage = tensor.untyped_storage()
                    made.setdefault(StorageWeakRef(storage), storage.nbytes())
            totals.append(sum(size for storage, size in made.items() if not storage.expired()))
            return result

    with Counting():
        run()
    return max(totals)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A token takes far more in its MLP than its hidden size suggests."""
    directory = tmp_path_factory.mktemp("wide")
    return make_torch_model("llama", directory, intermediate_size=4096, num_hidden_layers=2)


@linux_only
@pytest.mark.parametrize("kind", ["torch", "mlx"])
def test_measure_steps_limit_keeps_prefill_peak_memory_near_the_budget(
    model: Path, kind: str
) -> None:
    engine, budget = Backend(kind).engine(), 16 * MIB
    info = engine.load(LoadSpec(path=str(model), start=0, end=1), lambda _: None)
    limits = engine.measure_steps(info, budget).capabilities
    assert (limits.step_samples, engine.memory().requests) == (0, 0)
    prefill = partial(Pipeline([engine]).step, [(1, 0, [7] * limits.step_tokens, 0)])
    assert engine.runner is not None
    peak_of = peak_of_tensors if kind == "torch" else engine.runner.ops.peak_bytes
    assert budget / 8 < peak_of(prefill) < 1.25 * budget


@pytest.mark.parametrize("softcap", [None, 30.0])
@pytest.mark.parametrize("spans", [[(4000, 32)], [(4000, 1), *[(n, 1) for n in range(90, 99)]]])
def test_attention_keeps_to_its_scratch_space(spans, softcap) -> None:
    cache = TorchKVCache({0: KVShape(8, 128, 128)}, 64, torch.bfloat16, CPU)
    cache.keys[0].normal_(), cache.values[0].normal_()
    rows = [Row(n, *span, 0) for n, span in enumerate(spans)]
    batch = ForwardBatch.build(rows, [torch.randperm(64).tolist() for _ in rows])
    queries = torch.randn(1, 8, len(batch.positions), 128, dtype=torch.bfloat16)
    found = []

    def attend(scratch_bytes: int) -> None:
        paged = PagedAttention(cache, batch, scratch_bytes)
        found.append(paged.attend(0, queries, AttentionParams(softcap=softcap)).float())

    whole, pieces = (peak_of_tensors(partial(attend, size)) for size in (1 << 30, 4 * MIB))
    assert pieces < 4 * MIB < whole / 2
    torch.testing.assert_close(*found, atol=0.01, rtol=0.02)


def test_sampling_on_a_gpu_keeps_to_its_scratch_space() -> None:
    ops, vocab_size, budget = TorchOps(CPU), 50_000, 24 * MIB
    ops.on_cpu = False
    sampler, rows = Sampler(ops, Path(), vocab_size, budget), max_step_samples(vocab_size, budget)
    params = SamplingParams(temperature=1.0, top_p=0.9, min_p=0.01, logprobs=5)
    states = [sampler.open(NewRequest(n, params)) for n in range(rows)]
    logits = torch.randn(rows, vocab_size)
    sample = partial(sampler.sample, logits, states, [1] * rows, range(rows))
    assert budget / 4 < peak_of_tensors(sample) < budget


@linux_only
def test_torch_load_leaves_no_weight_file_memory_mapped(model: Path) -> None:
    mapped = []

    def look(done: float) -> None:
        if done > 0.9:
            mapped.extend(each.path for each in psutil.Process().memory_maps())

    Backend("torch").engine().load(LoadSpec(path=str(model), start=0, end=1), look)
    assert mapped
    assert not [path for path in mapped if str(model) in path]


@linux_only
def test_memory_release_lowers_libtorch_rss_and_torch_still_works() -> None:
    def of_pytorch() -> int:
        return sum(each.rss for each in psutil.Process().memory_maps() if "libtorch" in each.path)

    matrix = torch.randn(64, 64)
    product, before = matrix @ matrix, of_pytorch()
    memory.release()
    assert of_pytorch() < before - MIB
    np.testing.assert_array_equal(matrix @ matrix, product)


def test_torch_kv_cache_free_memory_counts_reserved_unused_blocks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Or it could not grow to its budget after a new session, in a cgroup that it has filled."""
    monkeypatch.setattr(hardware, "memory_available", lambda: 0)
    cache = TorchKVCache({0: KVShape(2, 16, 16)}, 8, torch.float32, CPU)
    cache.reserve(5)
    assert cache.free_memory() == 5 * BLOCK_TOKENS * 2 * 32 * 4

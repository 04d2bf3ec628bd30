"""A kernel's fault, which CUDA reports late and then keeps, on the stand-in for CUDA."""

import pytest

pytest.importorskip("torch")

from pxd.executors.protocol import NoMemory
from pxd.worker import image_thread
from pxd.worker.checks.health_check import HealthCheck
from pxd.worker.runner import ForwardOutput
from tests.backends.scheduled import ScheduledPipeline
from tests.backends.torch.cuda_double import pretend_cuda
from tests.support.torch_models import make_torch_model

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_torch_model("qwen3", tmp_path_factory.mktemp("models"))


@pytest.fixture
def device(model):
    with pretend_cuda() as device:
        yield device


@pytest.fixture
def pipeline(model, device, tmp_path):
    offload = {"offload_bytes": 1 << 24, "offload_directory": str(tmp_path)}
    pipeline = ScheduledPipeline.load(model, (0, 6), ("torch",), **offload)
    pipeline.start(step_tokens=32, max_in_flight=2)
    return pipeline


def after_each_pass(pipeline, act):
    runner = pipeline.engines[0].runner
    forward = runner.forward
    runner.forward = lambda batch: act(forward(batch))


def test_fault_in_a_chunk_without_samples_fails_that_step(pipeline, device):
    after_each_pass(pipeline, lambda output: device.fail_kernel() or output)
    with pytest.raises(AssertionError, match="illegal memory access") as raised:
        pipeline.run([list(range(5, 105))], 1)
    chunk = next(step for step in pipeline.steps if step.rows)
    assert not chunk.rows[0].num_samples
    assert f"step={chunk.number}," in str(raised.value)
    assert max(pipeline.scheduler._in_flight) > chunk.number, "the next step had been sent"


@pytest.mark.parametrize("fault", ["illegal access", "other values", "NaN"])
def test_saved_kv_is_deleted_only_if_it_may_be_wrong(pipeline, device, tmp_path, fault):
    def list_files():
        return [path for path in tmp_path.rglob("*") if path.is_file() and path.stat().st_size]

    check = HealthCheck(pipeline.engines[0], 0)
    pipeline.run([list(range(5, 205))], 1)
    saved = list_files()
    assert saved
    if fault == "illegal access":
        device.fail_kernel()
    else:
        factor = float("nan") if fault == "NaN" else -50
        after_each_pass(pipeline, lambda output: ForwardOutput(output.values * factor))
    result = check.run()
    assert result.fault
    assert result.has_raised == (fault == "illegal access")
    assert list_files() == (saved if result.has_raised else [])


def test_load_fails_if_even_the_probe_runs_out_of_memory(pipeline):
    def fail(_):
        raise RuntimeError("CUDA out of memory. Tried to allocate 2.00 MiB")

    after_each_pass(pipeline, fail)
    with pytest.raises(NoMemory, match="even the smallest step"):
        HealthCheck(pipeline.engines[0], 0)


@pytest.mark.parametrize("is_broken", [False, True])
def test_failed_image_ends_the_process_only_if_the_device_is_broken(
    pipeline, device, monkeypatch, is_broken
):
    exits = []
    monkeypatch.setattr(image_thread.os, "_exit", exits.append)
    wait = pipeline.engines[0].runner.config.wait_for_device
    thread = image_thread.ImageThread(None, {}, None, wait)
    if is_broken:
        device.fail_kernel()
    assert thread._encode_and_store(b"key", b"no image").failure
    assert exits == [1] * is_broken

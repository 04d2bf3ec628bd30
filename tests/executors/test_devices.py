"""Which devices a node finds, what each executor sees, and how they share `--memory`."""

import sys
from collections.abc import Callable, Mapping
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from pxd.cluster.records import Device, device_labels
from pxd.daemon.run_daemon import _find_gguf_only_notice
from pxd.executors import devices, executor_choice
from pxd.executors.devices import (
    is_unused_gpu_free,
    load_cached_devices,
    measure_devices,
    query_free_memory,
    store_speeds,
)
from pxd.executors.executor_choice import installed_kinds
from pxd.executors.gpu_visibility import device_environment, environment_for_device
from pxd.executors.joined_gpus import join_gpus
from pxd.executors.protocol import ExecutorDied, GpuUnusable, LoadSpec
from pxd.executors.unusable_gpu import FULL_GPU_HINT, GPU_REQUIRED_VAR
from pxd.machine import hardware, nvidia
from pxd.machine.memory_budget import GPU_MARGIN, assign_memory_offers
from pxd.models import DEMO_DIRECTORY
from pxd.settings import Settings, StartupError, parse_devices
from pxd.worker.backend import Backend
from pxd.worker.loading import device_speed
from scripts.packaging.install_llama_cpp import Unavailable
from tests.simulated_card.card import SimulatedCard

GIB = 1 << 30


class Box:
    """A machine with 64 GiB, whose GPUs offer these GiB. One with 0 crashes its executor."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.maker, self.gpus = directory, "NVIDIA", {"0": 24, "1": 12}
        self.driver, self.has_card = "580.95", False
        self.warnings: list[str] = []
        self.kinds: tuple[str, ...] = ("mlx", "torch", "sglang")
        self.llama_gpus: dict[str, Device] = {}
        self.full_gpus: set[str] = set()
        self.old_gpus: set[str] = set()
        self.killed_kind = ""

    async def measure(self, *, kind: str, environment: Mapping[str, str], **_: object) -> Device:
        if kind == self.killed_kind:
            raise ExecutorDied("it was killed by SIGKILL")
        if environment["CUDA_VISIBLE_DEVICES"] in self.full_gpus and kind != "mlx":
            raise ExecutorDied("CUDA error: out of memory")
        if kind == "llama.cpp":
            cpu = Device(memory=64 * GIB, tflops=1, overhead=7)
            device = self.llama_gpus.get(environment["GGML_VK_VISIBLE_DEVICES"], cpu)
            return replace(device, executors=(kind,))
        size = self.gpus.get(environment["CUDA_VISIBLE_DEVICES"])
        if environment["CUDA_VISIBLE_DEVICES"] in self.old_gpus and kind != "mlx":
            raise GpuUnusable(nvidia.TOO_OLD)
        if size == 0:
            raise ExecutorDied("no kernel image")
        if size is None or kind == "mlx":
            if environment[GPU_REQUIRED_VAR]:
                raise GpuUnusable(f"{kind} found no GPU")
            return Device(memory=64 * GIB, tflops=len(kind), bandwidth=1, executors=(kind,))
        return Device(
            kind="cuda",
            name=f"G{size}",
            memory=size * GIB + GPU_MARGIN,
            tflops=size,
            executors=(kind,),
        )

    def settings(self, **options: Any) -> Settings:
        return Settings(data_dir=self.directory, name="box", **options)

    async def offers(self, **options: Any) -> dict[str, float]:
        settings = self.settings(**options)
        found = assign_memory_offers(
            settings, await measure_devices(settings, self.warnings.append)
        )
        assert len({device.executors for device in found}) == 1
        gib = (round(device.offer / GIB, 1) for device in found)
        return dict(zip(device_labels(found), gib, strict=True))


@pytest.fixture
def box(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Box:
    box = Box(tmp_path)
    for module in (devices, executor_choice):
        monkeypatch.setattr(module, "measure_device", box.measure)
        monkeypatch.setattr(module, "installed_kinds", lambda: box.kinds)
    monkeypatch.setattr(devices, "installed_versions", str)
    monkeypatch.setattr(executor_choice.sys, "platform", "linux")
    monkeypatch.setattr(hardware, "find_gpus", lambda *_: (box.maker, list(box.gpus)))
    monkeypatch.setattr(hardware, "nvidia_driver", lambda: box.driver)
    monkeypatch.setattr(hardware, "has_nvidia_card", lambda: box.has_card)
    monkeypatch.setattr(metadata, "version", lambda _: "2.13.0")
    monkeypatch.setattr(hardware, "memory_total", lambda: 64 * GIB)
    monkeypatch.setattr(hardware, "memory_available", lambda: 64 * GIB)
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    return box


@pytest.mark.parametrize(
    ("options", "offers"),
    [
        ({}, {"cuda:0": 24, "cuda:1": 12, "cpu": 48}),
        ({"memory": 30}, {"cuda:0": 20, "cuda:1": 10}),
        ({"memory": 40}, {"cuda:0": 24, "cuda:1": 12, "cpu": 4}),
        ({"memory": 999}, {"cuda:0": 24, "cuda:1": 12, "cpu": 64}),
        ({"devices": "cuda:1"}, {"cuda:1": 12}),
        ({"devices": "cpu, cuda:1,cuda:0"}, {"cuda:1": 12, "cuda:0": 24, "cpu": 48}),
        ({"devices": "cpu"}, {"cpu": 48}),
        ({"devices": "cpu,cpu", "memory": 3}, {"cpu:0": 1.5, "cpu:1": 1.5}),
        ({"executor": "mlx"}, {"cpu": 48}),
        ({"executor": "sglang"}, {"cuda:0": 24, "cuda:1": 12}),
    ],
    ids=str,
)
async def test_memory_offers_follow_the_memory_devices_and_executor_options(
    box: Box, options: dict[str, Any], offers: dict[str, float]
) -> None:
    assert await box.offers(**options) == offers


def gpu(kind: str, gib: int, **more: Any) -> Device:
    return Device(**{"kind": kind, "memory": gib * GIB + GPU_MARGIN, "tflops": 50, **more})


@pytest.mark.usefixtures("box")
async def test_tensor_parallel_pair_offers_twice_its_smaller_free_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_gib = {"0": 9, "1": 7, "2": 20}
    monkeypatch.setattr(
        hardware, "gpu_memory_free", lambda uuid, _: free_gib[uuid] * GIB + GPU_MARGIN
    )
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,3,4")
    kinds = "llama.cpp", "sglang", "torch"
    cards = tuple(gpu("cuda", 24, gpu=int(uuid), uuid=uuid, executors=kinds) for uuid in free_gib)
    measured = await devices.query_free_memory(join_gpus(cards, 2))
    pair, third = assign_memory_offers(Settings(data_dir=tmp_path, name="box"), measured)
    assert device_labels([pair, third]) == ["cuda:0+1", "cuda:2"]
    assert (pair.offer, pair.executors) == (14 * GIB, ("sglang",))
    assert (third.offer, third.executors) == (20 * GIB, kinds)
    assert environment_for_device(pair)["CUDA_VISIBLE_DEVICES"] == "5,3"


CUDA = [gpu("cuda", 24), gpu("cuda", 12)]
RADEON, WEAK = gpu("vulkan", 16, uuid="03:00"), gpu("vulkan", 8, integrated=True, tflops=6)


@pytest.mark.parametrize(
    ("for_torch", "for_llama", "options", "expected"),
    [
        (True, CUDA, {}, "cuda:0 both 24, cuda:1 both 12, cpu both 48"),
        (True, [], {}, "cuda:0 torch 24, cuda:1 torch 12, cpu both 48"),
        (True, [WEAK, gpu("vulkan", 24)], {}, "cuda:0 torch 24, cuda:1 torch 12, cpu both 48"),
        (True, CUDA, {"devices": "cuda:1"}, "cuda:1 both 12"),
        (True, CUDA, {"devices": "cpu"}, "cpu both 48"),
        (True, CUDA, {"executor": "llama.cpp"}, "cuda:0 gguf 24, cuda:1 gguf 12, cpu gguf 48"),
        (
            False,
            [],
            {"executor": "llama.cpp", "devices": "cpu,cpu"},
            "cpu:0 gguf 24, cpu:1 gguf 24",
        ),
        (False, [WEAK, RADEON, RADEON], {}, "vulkan:1 gguf 16, cpu both 48"),
        (False, [WEAK, RADEON], {"devices": "vulkan:1,cpu"}, "vulkan:1 gguf 16, cpu both 48"),
        (False, [WEAK], {}, "cpu both 48"),
        (False, [replace(WEAK, tflops=50)], {}, "vulkan:0 gguf 44, cpu both 4"),
    ],
)
async def test_llama_cpp_has_the_devices_that_its_build_can_use(
    box: Box, for_torch: bool, for_llama: list[Device], options: dict[str, Any], expected: str
) -> None:
    box.kinds += ("llama.cpp",)
    box.llama_gpus = {str(number): device for number, device in enumerate(for_llama)}
    if not for_torch:
        box.maker, box.gpus = "", {}
    settings = box.settings(**options)
    offered = assign_memory_offers(settings, await measure_devices(settings, box.warnings.append))
    runs = {("llama.cpp", "torch"): "both", ("torch",): "torch", ("llama.cpp",): "gguf"}
    assert expected == ", ".join(
        f"{label} {runs[device.executors]} {device.offer // GIB}"
        for label, device in zip(device_labels(offered), offered, strict=True)
    )
    assert not box.warnings
    assert all(device.gguf_overhead == 7 for device in offered if device.kind == "cpu")


async def test_a_gpu_that_is_too_old_for_pytorch_runs_gguf_and_is_measured_once(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nvidia, "nvidia_capabilities", lambda: [6.1])
    box.kinds, box.gpus = ("torch", "llama.cpp"), {}
    await measure_devices(box.settings(), box.warnings.append)
    assert "before Turing (RTX 20); to run GGUF models on it" in box.warnings.pop()

    box.llama_gpus["0"] = Device(kind="cuda", memory=8 * GIB)
    measured = await measure_devices(box.settings(), box.warnings.append)
    assert [device.executors for device in measured] == [("llama.cpp",), ("llama.cpp", "torch")]
    assert (load_cached_devices(box.settings()), box.warnings) == (measured, [])
    assert "before Turing" in _find_gguf_only_notice(measured, box.settings())
    assert not _find_gguf_only_notice(measured, box.settings(executor="llama.cpp"))


@pytest.mark.parametrize("requested", [{}, {"devices": "cuda:0,cuda:1,cpu"}], ids=str)
@pytest.mark.parametrize(("old", "new"), [("0", "1"), ("1", "0")])
async def test_an_old_gpu_runs_gguf_and_leaves_pytorch_to_the_new_one(box, old, new, requested):
    box.kinds, box.old_gpus = ("torch", "llama.cpp"), {old}
    box.llama_gpus = {number: gpu("cuda", gib) for number, gib in box.gpus.items()}
    settings = box.settings(**requested)
    found = await measure_devices(settings, box.warnings.append)
    assert [*zip(device_labels(found), (device.executors for device in found), strict=True)] == [
        (f"cuda:{new}", ("llama.cpp", "torch")),
        (f"cuda:{old}", ("llama.cpp",)),
        ("cpu", ("llama.cpp", "torch")),
    ]
    assert (box.warnings, load_cached_devices(settings)) == ([], found)


async def test_a_gpu_on_which_llama_cpp_fails_hides_no_later_one(box, monkeypatch) -> None:
    async def measure(*, environment, **options):
        if environment["CUDA_VISIBLE_DEVICES"] == "0":
            raise ExecutorDied("no kernel image")
        return await box.measure(environment=environment, **options)

    box.kinds, box.llama_gpus = ("llama.cpp",), {"1": gpu("cuda", 12)}
    monkeypatch.setattr(devices, "measure_device", measure)
    found, [problem] = await devices.measure_for_gguf()
    assert [*device_labels(found)] == ["cuda:1", "cpu"]
    assert "fails on GPU 0" in problem


async def test_a_cpu_without_pytorch_has_the_speed_of_llama_cpp(box: Box) -> None:
    box.kinds, box.maker, box.gpus = ("mlx", "llama.cpp"), "", {}
    [cpu] = await measure_devices(box.settings())
    assert (cpu.executors, cpu.tflops) == (("llama.cpp", "mlx"), 1)


async def test_a_gpu_offers_what_its_driver_says_is_free(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = box.directory / "nvidia-smi"
    command.write_text('#!/bin/sh\n[ "$1" = --id=GPU-f00 ] && echo 23256\n')
    command.chmod(0o755)
    monkeypatch.setenv("PATH", str(box.directory))
    gpu = Device(kind="cuda", memory=24 * GIB, uuid="GPU-f00")
    [offered] = assign_memory_offers(box.settings(), await query_free_memory([gpu]))
    assert (offered.offer, offered.uuid) == (23_000 << 20, "")
    [spark] = assign_memory_offers(
        box.settings(), [Device(kind="cuda", memory=64 * GIB, integrated=True)]
    )
    assert spark.offer == 48 * GIB


async def test_a_gpu_of_any_maker_offers_what_ggml_finds_free(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        card = SimulatedCard(box.directory / "card", mib=16 << 10)
    except Unavailable as reason:
        pytest.skip(f"no simulated card: {reason}")
    for name, value in card.environment().items():
        monkeypatch.setenv(name, value)
    card.take(3 << 10)
    stored = replace(RADEON, gpu=0, executors=("llama.cpp",))
    [radeon] = assign_memory_offers(box.settings(), await query_free_memory([stored]))
    assert radeon.offer == 13 * GIB - GPU_MARGIN


@pytest.mark.parametrize(
    ("memory", "free_gib", "gpu_gib"),
    [
        pytest.param(None, 111, 92, id="default"),
        pytest.param(110, 111, 106, id="more"),
        pytest.param(20, 111, 16, id="less"),
        pytest.param(None, 70, 66, id="busy"),
    ],
)
def test_a_strix_halo_offers_more_than_the_hosts_memory(
    box: Box, memory: int | None, free_gib: int, gpu_gib: int
) -> None:
    halo = replace(WEAK, memory=64 * GIB, memory_limit=112 * GIB, free=free_gib * GIB + GPU_MARGIN)
    offered = assign_memory_offers(box.settings(memory=memory), [halo, Device(memory=64 * GIB)])
    assert [device.offer for device in offered] == [gpu_gib * GIB, 4 * GIB]


def test_compiling_kernels_does_not_lower_a_gpus_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    elapsed: list[float] = []
    monkeypatch.setattr(device_speed, "time", SimpleNamespace(perf_counter=lambda: sum(elapsed)))

    def speeds(compile_s: float) -> tuple[float, float]:
        def product(*_: object) -> Callable[[], None]:
            durations = iter([compile_s + 1 / 64])
            return lambda: elapsed.append(next(durations, 1 / 64))

        return device_speed.measure_speed(product, 8 * GIB, on_cpu=False)

    assert speeds(compile_s=2) == speeds(compile_s=0)


def test_a_gpu_is_measured_within_its_free_memory() -> None:
    free = 500 << 20

    def product(rows: int, inputs: int, outputs: int, _dtype: str) -> Callable[[], None]:
        assert 4 * (rows * inputs + inputs * outputs + rows * outputs) <= free
        return lambda: None

    assert all(device_speed.measure_speed(product, 24 * GIB, on_cpu=False, free=free))


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"devices": "cuda:0,cuda:2"}, "with --devices cuda:0,cuda:2: there is no GPU 2"),
        ({"devices": "cuda:0,cpu", "memory": 24}, "leaves nothing for the CPU"),
    ],
    ids=str,
)
async def test_missing_gpu_or_no_memory_for_the_cpu_raises_startup_error(
    box: Box, options: dict[str, Any], words: str
) -> None:
    with pytest.raises(StartupError, match=words):
        await box.offers(**options)


@pytest.mark.parametrize(
    "value", ["", "gpu", "cuda", "cuda:-1", "cuda:0,rocm:0", "cpu," * 17 + "cpu"]
)
def test_parse_devices_rejects_invalid_lists(value: str) -> None:
    with pytest.raises(ValueError, match=r"device|twice"):
        parse_devices(value)


async def test_a_gpu_that_fails_is_left_out_until_the_next_start(box: Box) -> None:
    box.gpus = {"0": 24, "1": 0, "2": 8}
    assert await box.offers() == {"cuda:0": 24, "cuda:2": 8, "cpu": 48}
    assert box.warnings[0].startswith("GPU 1 is not used: no kernel image")
    assert not load_cached_devices(box.settings())


@pytest.mark.parametrize("gpu", ["0", "1"])
async def test_is_unused_gpu_free_turns_true_once_a_full_gpu_has_memory(box: Box, gpu: str) -> None:
    box.full_gpus = {gpu}
    found = await measure_devices(box.settings(), box.warnings.append)
    assert FULL_GPU_HINT in box.warnings[0]
    num_gpus = int(gpu) + 1
    assert not await is_unused_gpu_free(box.settings(), found, num_gpus)
    box.full_gpus = set()
    assert await is_unused_gpu_free(box.settings(), found, num_gpus)


async def test_is_unused_gpu_free_ignores_gpus_excluded_by_the_devices_option(box: Box) -> None:
    settings = box.settings(devices="cuda:0")
    assert not await is_unused_gpu_free(settings, await measure_devices(settings), num_gpus=2)


async def test_store_speeds_caches_bandwidth_but_not_the_memory_offer(box: Box) -> None:
    first, *others = await measure_devices(box.settings())
    store_speeds(box.settings(), (replace(first, bandwidth=777.0, offer=5),))
    assert load_cached_devices(box.settings()) == (replace(first, bandwidth=777.0), *others)


async def test_unusable_gpu_warns_and_the_cpu_fallback_is_not_cached(box: Box) -> None:
    box.gpus = {"0": 0}
    [cpu] = await measure_devices(box.settings(), box.warnings.append)
    assert (cpu.kind, cpu.executors) == ("cpu", ("torch",))
    [warning] = box.warnings
    assert "models run on the CPU" in warning
    assert "no kernel image" in warning
    assert not load_cached_devices(box.settings())


async def test_nvidia_card_without_driver_warns_unless_gpus_are_disabled(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    box.maker, box.gpus, box.driver, box.has_card = "", {}, "", True
    assert await box.offers(devices="cpu") == {"cpu": 48}
    with monkeypatch.context() as patch:
        patch.setenv("CUDA_VISIBLE_DEVICES", "")
        await box.offers()
    assert not box.warnings
    assert await box.offers() == {"cpu": 48}
    assert "install its driver" in box.warnings[0]


@pytest.mark.parametrize(("left", "gone"), [({}, "G24, G12"), ({"0": 12}, "G24")])
async def test_vanished_gpu_warns_until_the_devices_option_confirms_it(
    box: Box, left: dict[str, int], gone: str
) -> None:
    await box.offers()
    box.maker, box.gpus = "NVIDIA" if left else "", left
    for _ in range(2):
        await box.offers()
        warning = box.warnings.pop()
        assert warning.startswith(f"the GPU {gone} is gone")
    await box.offers(devices=warning.split("--devices ")[1].strip("`"))
    await box.offers()
    assert not box.warnings


async def test_device_cache_is_invalidated_by_gpu_driver_or_selection_change(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = await measure_devices(box.settings())
    assert load_cached_devices(box.settings(memory=3)) == found
    assert not load_cached_devices(box.settings(devices="cuda:0"))
    with monkeypatch.context() as patch:
        patch.setenv("CUDA_VISIBLE_DEVICES", "1")
        assert not load_cached_devices(box.settings())
    with monkeypatch.context() as patch:
        patch.setattr(hardware, "vulkan_drivers", lambda: ["new_icd.json"])
        assert not load_cached_devices(box.settings())
    box.driver, before = "590.10", box.driver
    assert not load_cached_devices(box.settings())
    box.driver, box.gpus["2"] = before, 8
    assert not load_cached_devices(box.settings())


@pytest.mark.parametrize(
    ("maker", "variables", "seen"),
    [
        ("NVIDIA", {"CUDA_VISIBLE_DEVICES": "GPU-f00, 0"}, ["GPU-f00", "0", "-1"]),
        ("NVIDIA", {"CUDA_VISIBLE_DEVICES": "1,-1,0", "HIP_VISIBLE_DEVICES": "0"}, ["1", "-1"]),
        ("NVIDIA", {"CUDA_VISIBLE_DEVICES": ""}, ["-1"]),
        ("AMD", {"CUDA_VISIBLE_DEVICES": "0", "HIP_VISIBLE_DEVICES": "1"}, ["1", "-1"]),
        ("AMD", {"GGML_VK_VISIBLE_DEVICES": ""}, ["-1"]),
    ],
)
async def test_executors_see_only_gpus_that_the_user_has_listed(
    box: Box,
    monkeypatch: pytest.MonkeyPatch,
    maker: str,
    variables: dict[str, str],
    seen: list[str],
) -> None:
    box.maker, box.gpus["GPU-f00"] = maker, 8
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    found = await measure_devices(box.settings())
    names = (
        "CUDA_VISIBLE_DEVICES",
        "HIP_VISIBLE_DEVICES",
        "GGML_VK_VISIBLE_DEVICES",
        GPU_REQUIRED_VAR,
    )
    assert [[*map(environment_for_device(device).get, names)] for device in found] == [
        [each, each, "", ""] if each == "-1" else [each, each, each, "1"] for each in seen
    ]


@pytest.mark.parametrize("kind", [kind for kind in ("mlx", "torch") if kind in installed_kinds()])
def test_executor_raises_gpu_unusable_if_a_required_gpu_is_missing(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if sys.platform == "darwin" or hardware.gpu_maker():
        pytest.skip("this machine has a GPU")
    monkeypatch.setenv(GPU_REQUIRED_VAR, device_environment(0)[GPU_REQUIRED_VAR])
    spec = LoadSpec(path=str(DEMO_DIRECTORY), start=0, end=1)
    with pytest.raises(GpuUnusable, match="found no GPU"):
        Backend(kind).engine().load(spec, lambda _: None)
    with pytest.raises(GpuUnusable, match="found no GPU"):
        Backend(kind).measure()


@pytest.mark.parametrize(("backend", "reason"), [("vulkan", "Vulkan"), ("cuda", "driver 580.95")])
async def test_bundled_build_warns_only_if_llama_cpp_finds_no_gpu(
    box: Box, backend: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PXD_BUNDLED_BACKEND", backend)
    monkeypatch.setattr(hardware, "is_gpu_access_denied", lambda: False)
    box.kinds = ("llama.cpp", "mlx")
    assert await box.offers() == {"cpu": 48}
    assert reason in box.warnings.pop()
    assert await box.offers(devices="cpu") == {"cpu": 48}
    box.llama_gpus["0"] = Device(kind=backend, memory=24 * GIB)
    measured = await measure_devices(box.settings(), box.warnings.append)
    assert [device.kind for device in measured] == [backend, "cpu"]
    assert not box.warnings


async def test_bundled_build_warns_if_it_finds_only_a_slow_integrated_gpu(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PXD_BUNDLED_BACKEND", "vulkan")
    box.kinds = ("llama.cpp", "mlx")
    box.llama_gpus["0"] = gpu("vulkan", 64, integrated=True, tflops=1)
    assert await box.offers() == {"cpu": 48}
    [warning] = box.warnings
    assert "only an integrated GPU" in warning


async def test_device_cache_is_invalidated_when_render_nodes_disappear(
    box: Box, monkeypatch: pytest.MonkeyPatch
) -> None:
    render_nodes = ["dev/dri/renderD128"]
    monkeypatch.setattr(hardware, "list_render_nodes", lambda: render_nodes)
    monkeypatch.setattr(hardware, "is_gpu_access_denied", lambda: False)
    assert await measure_devices(box.settings()) == load_cached_devices(box.settings())
    render_nodes.clear()
    assert not load_cached_devices(box.settings())


@pytest.fixture
def cpu_box(box: Box, monkeypatch: pytest.MonkeyPatch) -> Box:
    box.maker, box.gpus, box.kinds = "", {}, ("mlx", "torch", "llama.cpp")
    monkeypatch.setattr(devices, "has_gpu_device", lambda: False)
    return box


async def test_late_measurement_gives_what_a_full_start_would(cpu_box: Box) -> None:
    settings = cpu_box.settings()
    [provisional] = await measure_devices(settings)
    assert provisional.is_provisional
    assert (provisional.executors, provisional.tflops) == (("llama.cpp", "torch"), 1)
    assert load_cached_devices(settings) == (provisional,)
    completed = await devices.complete_measurement(settings, provisional)
    assert load_cached_devices(settings) == (completed,)
    assert await measure_devices(cpu_box.settings(memory=8)) == (completed,)


async def test_start_with_a_memory_limit_takes_no_provisional_cpu_from_the_cache(
    cpu_box: Box,
) -> None:
    await measure_devices(cpu_box.settings())
    limited = cpu_box.settings(memory=1)
    assert not load_cached_devices(limited)
    assert await measure_devices(limited) == load_cached_devices(limited)


async def test_cpu_whose_late_measurement_fails_runs_gguf_and_tries_again(cpu_box: Box) -> None:
    settings = cpu_box.settings()
    [provisional] = await measure_devices(settings)
    cpu_box.kinds = ("llama.cpp",)
    assert (await devices.complete_measurement(settings, provisional)).executors == ("llama.cpp",)
    assert load_cached_devices(settings) == (provisional,)


async def start_node(settings: Settings) -> tuple[bool, Device]:
    """Return whether a start has had to measure, and its first device."""
    cached = load_cached_devices(settings)
    first, *_ = cached or await measure_devices(settings)
    if first.is_provisional:
        first = await devices.complete_measurement(settings, first)
    store_speeds(settings, (first,))
    return not cached, first


@pytest.mark.parametrize("options", [{}, {"memory": 8}], ids=["late", "at the start"])
@pytest.mark.parametrize("num_kills", [1, 3, 4])
async def test_killed_measurement_is_repeated_at_three_later_starts(
    cpu_box: Box, options: dict, num_kills: int
) -> None:
    settings = cpu_box.settings(**options)
    starts = []
    for number in range(6):
        cpu_box.killed_kind = "torch" if number < num_kills else ""
        starts.append(await start_node(settings))
    assert sum(has_measured for has_measured, _ in starts) == min(num_kills + 1, 4)
    assert starts[-1][1].executors == ("llama.cpp", "mlx" if num_kills == 4 else "torch")


async def test_requested_gpu_is_measured_again_after_a_kill(cpu_box: Box) -> None:
    cpu_box.maker, cpu_box.gpus = "NVIDIA", {"0": 24}
    cpu_box.llama_gpus = {"0": Device(kind="cuda", memory=24 * GIB)}
    settings = cpu_box.settings(devices="cuda:0")
    cpu_box.killed_kind = "torch"
    assert (await start_node(settings))[1].executors == ("llama.cpp",)
    cpu_box.killed_kind = ""
    assert (await start_node(settings))[1].executors == ("llama.cpp", "torch")


async def test_gpu_that_only_pytorch_can_use_is_found_at_the_start(cpu_box: Box) -> None:
    cpu_box.maker, cpu_box.gpus = "NVIDIA", {"0": 24}
    found = await measure_devices(cpu_box.settings())
    assert [(device.kind, device.is_provisional) for device in found] == [
        ("cuda", False),
        ("cpu", False),
    ]

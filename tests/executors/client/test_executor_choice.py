"""Which kind of executor a node runs, by what is installed and how fast it is."""

import sys
from unittest.mock import patch

import pytest

from pxd.cluster.records import Device
from pxd.doctor import executor_check
from pxd.executors.client import executor_choice
from pxd.executors.client.executor_choice import (
    choose_executor,
    installed_kinds,
    measure_best_executor,
)
from pxd.executors.protocol import ExecutorDied, ExecutorError


def device(executor: str, kind: str = "cpu", speed: float = 1.0) -> Device:
    return Device(kind=kind, tflops=speed, bandwidth=speed, executors=(executor,))


async def best(*found: Device | Exception) -> Device:
    async def measure(*, kind: str, **_: object) -> Device:
        one = found[int(kind)]
        if isinstance(one, Exception):
            raise one
        return one

    with patch.object(executor_choice, "measure_device", measure):
        return await measure_best_executor([str(number) for number in range(len(found))], 1.0)


async def test_measure_best_executor_prefers_gpu_then_speed() -> None:
    slow_gpu = device("torch", "cuda", 0.1)
    assert await best(device("mlx"), slow_gpu) == slow_gpu
    assert await best(device("mlx"), device("torch", speed=2.0)) == device("torch", speed=2.0)
    assert await best(device("mlx"), device("torch")) == device("mlx")


async def test_measure_best_executor_prefers_image_support_to_speed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(executor_choice, "is_in_this_environment", lambda name: name != "mlx-vlm")
    mlx, torch = device("mlx", speed=2.0), device("torch")
    assert await best(mlx, torch) == torch
    [finding] = executor_check.check_images(mlx)
    assert "mlx-vlm" in finding.text
    assert executor_check.check_images(torch) == []


async def test_measure_best_executor_skips_failures_and_raises_if_all_fail() -> None:
    assert await best(ExecutorError("no"), device("torch")) == device("torch")
    assert await best(device("mlx"), ExecutorDied("killed")) == device("mlx")
    with pytest.raises(ExecutorError, match="0: no; 1: killed"):
        await best(ExecutorError("no"), ExecutorDied("killed"))
    with pytest.raises(ExecutorError, match=r"none of mlx, torch, .* is"):
        await best()


@pytest.mark.parametrize(
    ("platform", "wanted", "measured"),
    [
        ("linux", "auto", ["mlx", "torch"]),
        ("darwin", "auto", ["mlx"]),
        ("linux", "torch", ["torch"]),
        ("linux", "sglang", ["sglang"]),
        ("darwin", "torch", ["torch"]),
    ],
)
async def test_choose_executor_measures_candidates_by_platform_and_option(
    monkeypatch: pytest.MonkeyPatch, platform: str, wanted: str, measured: list[str]
) -> None:
    seen = []

    async def measure(*, kind: str, **_: object) -> Device:
        seen.append(kind)
        return device(kind)

    monkeypatch.setattr(executor_choice, "measure_device", measure)
    monkeypatch.setattr(executor_choice, "installed_kinds", lambda: ("mlx", "torch", "sglang"))
    monkeypatch.setattr(executor_choice.sys, "platform", platform)
    found = await choose_executor(wanted)  # type: ignore[arg-type]
    assert (seen, found.executors) == (measured, (measured[0],))


async def test_choose_executor_suggests_installing_a_missing_executor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(executor_choice, "installed_kinds", lambda: ("mlx",))
    monkeypatch.setattr(executor_choice, "is_installed", lambda _: False)
    with pytest.raises(ExecutorError, match="scripts/install torch"):
        await choose_executor("torch")


def test_installed_kinds_ignores_imports_blocked_in_sys_modules(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = installed_kinds()
    for kind in before:
        monkeypatch.setitem(sys.modules, kind, None)
    assert before == installed_kinds() != ()

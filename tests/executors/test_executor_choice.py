"""Which kind of executor a node runs, by what is installed and works."""

import sys

import pytest

from pxd.cluster.records import Device
from pxd.doctor import executor_check
from pxd.executors import executor_choice
from pxd.executors.executor_choice import (
    choose_executor,
    installed_kinds,
)
from pxd.executors.protocol import ExecutorDied, ExecutorError


def device(executor: str) -> Device:
    return Device(executors=(executor,))


def test_doctor_names_the_package_that_images_need(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor_choice, "is_in_this_environment", lambda name: name != "mlx-vlm")
    [finding] = executor_check.check_images(device("mlx"))
    assert "mlx-vlm" in finding.text
    assert executor_check.check_images(device("torch")) == []


async def test_choose_executor_skips_failures_and_raises_if_all_fail(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    failures: dict[str, Exception] = {"torch": ExecutorDied("killed")}

    async def measure(*, kind: str, **_: object) -> Device:
        if kind in failures:
            raise failures[kind]
        return device(kind)

    monkeypatch.setattr(executor_choice, "measure_device", measure)
    monkeypatch.setattr(executor_choice, "installed_kinds", lambda: ("mlx", "torch"))
    monkeypatch.setattr(executor_choice.sys, "platform", "linux")
    assert await choose_executor() == device("mlx")
    failures["mlx"] = ExecutorError("no")
    with pytest.raises(ExecutorError, match="torch: killed; mlx: no"):
        await choose_executor()
    monkeypatch.setattr(executor_choice, "installed_kinds", tuple)
    with pytest.raises(ExecutorError, match=r"none of mlx, torch, .* is"):
        await choose_executor()


@pytest.mark.parametrize(
    ("platform", "wanted", "measured"),
    [
        ("linux", "auto", ["torch"]),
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

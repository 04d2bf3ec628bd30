"""What SGLang is told of a pipeline, and how a checkpoint's gaps are noticed; without SGLang."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import torch

from pxd.backends.sglang import LAUNCHER_VARIABLES, runtime
from pxd.backends.sglang.runtime import (
    CPU_ENGINE_ENV,
    PipelineGroupStub,
    choose_device,
    partition_layers,
)
from pxd.backends.sglang.weights import check_all_loaded
from pxd.executors.protocol import ExecutorError


@pytest.mark.parametrize(
    ("start", "end", "place", "parts"),
    [(0, 6, 0, [6]), (0, 2, 0, [2, 4]), (2, 4, 1, [2, 2, 2]), (3, 6, 1, [3, 3])],
)
def test_partition_layers_gives_the_stages_rank_and_partition_sizes(
    start: int, end: int, place: int, parts: list[int]
) -> None:
    assert partition_layers(start, end, 6) == (place, parts)


def test_pipeline_group_stub_reports_ranks_and_refuses_all_reduce() -> None:
    group = PipelineGroupStub(SimpleNamespace(local_rank=0, device="cpu"), 1, 3)
    assert (group.is_first_rank, group.is_last_rank, group.ranks) == (False, False, [0, 1, 2])
    assert PipelineGroupStub(SimpleNamespace(local_rank=0, device="cpu"), 2, 3).is_last_rank
    with pytest.raises(AttributeError, match=r"not connected by torch\.distributed: all_reduce"):
        group.all_reduce(torch.zeros(1))


def test_choose_device_requires_cuda_unless_the_cpu_engine_is_enabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.delenv(CPU_ENGINE_ENV, raising=False)
    with pytest.raises(ExecutorError, match="needs an NVIDIA GPU"):
        choose_device()
    monkeypatch.setenv(CPU_ENGINE_ENV, "1")
    assert choose_device() == "cpu"
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(runtime.torch.version, "hip", None)
    assert choose_device() == "cuda"


@pytest.mark.parametrize(
    ("major", "has_fa3", "backend", "multiprocessors"),
    [(9, True, None, 0), (9, False, "triton", 132), (10, False, None, 0), (12, True, None, 132)],
)
def test_a_hopper_without_flash_attention_3_gets_triton(
    monkeypatch, major, has_fa3, backend, multiprocessors
):
    card = SimpleNamespace(major=major, multi_processor_count=132)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (major, 0))
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: card)
    monkeypatch.setattr(runtime, "find_spec", lambda _: has_fa3)
    assert runtime._choose_attention_backend("cuda") == backend
    assert runtime.count_triton_multiprocessors("cuda") == multiprocessors


def test_a_worker_has_the_launchers_variables_before_it_imports_pytorch():
    code = """
import os, sys
def watch(event, arguments):
    if event == "import" and arguments[0] == "torch":
        print(os.environ.get("TORCH_DIST_USE_NCCL2"), flush=True)
        os._exit(0)
sys.addaudithook(watch)
from pxd.worker.__main__ import Backend
Backend("sglang").engine()
"""
    variables = {name: os.environ[name] for name in os.environ.keys() - LAUNCHER_VARIABLES.keys()}
    assert subprocess.check_output([sys.executable, "-c", code], env=variables) == b"0\n"


def model_of(**parameters: torch.Tensor) -> torch.nn.Module:
    model = torch.nn.Module()
    for name, value in parameters.items():
        model.register_parameter(name, torch.nn.Parameter(value, requires_grad=False))
    return model


def gone(shape: tuple[int, ...], rows: slice) -> torch.Tensor:
    value = torch.ones(shape, dtype=torch.bfloat16)
    value[rows] = torch.nan
    return value


@pytest.mark.parametrize(
    "value",
    [
        gone((64,), slice(None)),
        gone((64, 8), slice(None)),
        # Keys of a projection that is put together from queries, keys and values.
        gone((96, 8), slice(64, 80)),
        # One of the experts.
        gone((128, 4, 8), slice(5, 6)),
    ],
)
def test_check_all_loaded_names_fully_or_partly_unloaded_parameters(value: torch.Tensor) -> None:
    with pytest.raises(ExecutorError, match=r"lacks all or parts of bad$"):
        check_all_loaded(model_of(good=torch.ones(4, 4), bad=value))


def test_check_all_loaded_accepts_nan_in_real_weights() -> None:
    poisoned = torch.ones(288, 8)
    poisoned[7] = torch.nan
    scattered = torch.full((4, 8), torch.nan)
    scattered[:, 3] = 1
    check_all_loaded(
        model_of(
            poisoned=poisoned,
            scattered=scattered,
            whole=torch.full((4, 4), 255, dtype=torch.uint8),
            empty=torch.zeros(0),
        )
    )

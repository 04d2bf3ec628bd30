"""SGLang's environment has other releases of PyTorch and transformers than all the rest."""

import ast
import re
from importlib.util import find_spec
from pathlib import Path

import pytest

from pxd.backends.sglang import LAUNCHER_VARIABLES
from tests.support.patched_names import check


@pytest.mark.parametrize("package", ["pxd", "pxd.backends.torch", "pxd.backends.sglang"])
def test_every_patched_name_exists(package: str) -> None:
    check(f"{package}.patches")


def test_a_stage_sets_each_variable_of_sglangs_launcher_that_matters():
    root = Path(find_spec("sglang").origin).parent / "srt"
    functions = {
        "entrypoints/engine.py": "_set_envs_and_config",
        "utils/common.py": "configure_torch_cuda_env",
    }
    names = set()
    for file, name in functions.items():
        tree = ast.parse((root / file).read_text())
        [function] = (node for node in tree.body if getattr(node, "name", "") == name)
        names |= set(re.findall(r"environ(?:\[|\.setdefault\()'(\w+)'", ast.unparse(function)))
    assert names - LAUNCHER_VARIABLES.keys() == {
        "NCCL_MNNVL_ENABLE",  # for several machines
        "NCCL_GRAPH_MIXING_SUPPORT",  # for context parallelism
        "TORCH_CUBLAS_WORKSPACE_CACHE",  # for borrowing from the graphs' pool
        "TORCHINDUCTOR_USE_STATIC_CUDA_LAUNCHER",  # for Intel's GPUs
        "SGLANG_RUN_ID",  # for offloading weights to the host
    }

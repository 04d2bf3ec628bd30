"""Reads the sizes that a leader would plan with, for `pxd plan` of a model that is not loaded."""

from pathlib import Path

import trio
from msgspec.structs import replace

from pxd.cluster.records import LLAMA_CPP
from pxd.executors.executor_choice import installed_kinds
from pxd.executors.gpu_visibility import device_environment
from pxd.executors.protocol import ExecutorDied, ExecutorError, ModelDescription
from pxd.executors.worker_process import open_executor
from pxd.model_options import ModelVariant
from pxd.models.errors import ModelError
from pxd.models.read_cost import read_cost
from pxd.planning.model import ModelCost
from pxd.serving.model_manager.specs import combine_costs


def read_planned_cost(directory: Path) -> ModelCost:
    """Return the cost of the model in `directory`, without its vision encoder.

    A GGUF header does not tell the cache sizes, or where the model can be split. So llama.cpp
    is asked, if it is installed. That takes some seconds, and needs no weights.

    Raises:
        ModelError: The files are invalid, or llama.cpp cannot run them.
    """
    estimate = read_cost(directory)
    if not estimate.gguf or LLAMA_CPP not in installed_kinds():
        return estimate
    return combine_costs(trio.run(_describe_gguf, directory), estimate)


async def _describe_gguf(directory: Path) -> ModelDescription:
    try:
        async with open_executor(LLAMA_CPP, environment=device_environment(None)) as executor:
            description = await executor.describe(directory, variant=ModelVariant(vision=False))
    except (ExecutorError, ExecutorDied) as error:
        raise ModelError(str(error)) from error
    return replace(description, gguf=True)

"""Imports what every worker of these tests needs, in the process from which they are forked."""

import gc
import importlib

from pxd.backends.sglang.architectures import import_sglang
from pxd.patches import cache_transformers_index

gc.disable()
cache_transformers_index()
import_sglang()
for name in (
    "pxd.backends.sglang.loader",
    "pxd.worker.__main__",
    "sglang.srt.layers.attention.triton_backend",
    "sglang.srt.model_executor.runner.decode_cuda_graph_runner",
    "sglang.srt.models.llama",
    "sglang.srt.models.qwen3",
    "transformers.models.llama.modeling_llama",
    "transformers.models.qwen3.modeling_qwen3",
    "tests.sglang.remote",
):
    importlib.import_module(name)
gc.freeze()
gc.enable()

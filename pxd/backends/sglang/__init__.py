"""The SGLang backend, for NVIDIA GPUs: SGLang's models and kernels without its server or scheduler.

Start at `loader.py`. Most imports of SGLang are local, because `import_sglang` must come first.

`scripts/check sglang` runs it on a CPU, with plain PyTorch in place of the CUDA kernels. That
covers the `torch_native` and Triton attention backends (Triton's real kernels only for Gemma 4, in
an interpreter), the pool of recurrent states, a simulated replay of CUDA graphs, the loading of
FP8, AWQ and MXFP4, images on tiny models, and two ranks that communicate through Gloo.

These parts have never run:

- the models' code for CUDA, and the GPU kernels of experts, recurrent layers and M-RoPE;
- FlashInfer, FlashAttention 3 and 4, and TensorRT-LLM, which SGLang prefers on a GPU;
- a real capture of CUDA graphs, kernel compilation, and the sandbox beside a GPU;
- kernels for quantized weights such as Marlin, AWQ experts, GPTQ, compressed-tensors and ModelOpt;
- a vision encoder with real weights, or on a GPU;
- NCCL, more than two ranks, and ranks with quantized weights other than FP8.

One difference is known: SGLang's GPU kernels for Gemma 4's experts use the exact GELU, which
transformers approximates.
"""

import os

LAUNCHER_VARIABLES = {
    # PyTorch's newer NCCL backend takes 400 MiB of the GPU for each of SGLang's five groups.
    "TORCH_DIST_USE_NCCL2": "0",
    "NCCL_CUMEM_ENABLE": "0",
    "NCCL_NVLS_ENABLE": "0",
    "CUDA_DEVICE_MAX_CONNECTIONS": "8",
    "TRTLLM_ENABLE_PDL": "1",
    "CUTE_DSL_LOG_LEVEL": "30",
    "CUTE_DSL_LOG_TO_CONSOLE": "1",
    "FLASHINFER_LOGGING_LEVEL": "warning",
}
"""What SGLang's launcher sets for its workers. PyTorch reads the first when it is imported."""

for _name, _value in LAUNCHER_VARIABLES.items():
    os.environ.setdefault(_name, _value)

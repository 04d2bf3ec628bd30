"""Compiles kernels that SGLang builds at their first use, which needs no GPU.

Usage: scripts/check compile_kernels [CAPABILITY...]

For each compute capability (8.9 and 12.0 unless named): FlashInfer's attention for prefill and
decode, and one file of its experts. It does not link them, as that needs NVIDIA's driver. One job
takes up to 8 GiB; MAX_JOBS sets their number.
"""

import os
import subprocess
import sys
import tempfile
import time
from importlib import import_module
from multiprocessing import get_context
from pathlib import Path


def compile_for(capability: str) -> None:
    """FlashInfer reads the capability when it is imported, so call this once in a process."""
    os.environ["FLASHINFER_CUDA_ARCH_LIST"] = capability
    torch, jit = import_module("torch"), import_module("flashinfer.jit")
    sm = capability.replace(".", "")
    # The dtypes, head sizes and options of a model like Qwen3.
    shape = *[torch.bfloat16] * 3, torch.int32, 128, 128, 0, False, False
    fused_moe = import_module("flashinfer.jit.fused_moe")
    experts = getattr(fused_moe, f"gen_cutlass_fused_moe_sm{sm}_module")()
    generated = sorted(each for each in experts.sources if "generated" in each.name)
    # On sm_120, these hold gpt-oss's grouped products.
    grouped = [each for each in generated if f"sm{sm}_" in each.name] or generated
    for module, sources in (
        (jit.gen_batch_decode_module(*shape), None),
        (jit.gen_batch_prefill_module("fa2", *shape, False), None),
        (experts, grouped[:1]),
    ):
        sources, began = sources or module.sources, time.monotonic()
        objects = [f"{each.resolve()}^" for each in sources]  # what ninja makes of each
        module.write_ninja()
        ninja = Path(sys.prefix, "bin/ninja"), "-C", module.build_dir, "-f", module.ninja_path
        subprocess.run([*ninja, "-j", os.environ.get("MAX_JOBS", "1"), *objects], check=True)
        seconds = time.monotonic() - began
        print(f"sm_{sm}: {len(objects)} of {module.name} in {seconds:.0f} s", flush=True)


def main() -> int:
    if {"-h", "--help"} & {*sys.argv}:
        print(__doc__)
        return 0
    os.environ.setdefault("CUDA_HOME", f"{sys.prefix}/cuda")
    with tempfile.TemporaryDirectory() as workspace:
        os.environ["FLASHINFER_WORKSPACE_BASE"] = workspace
        for capability in sys.argv[1:] or ("8.9", "12.0"):
            process = get_context("spawn").Process(target=compile_for, args=(capability,))
            process.start()
            process.join()
            if process.exitcode:
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())

# shellcheck shell=bash
# Prepare this shell to run the SGLang executor without a GPU: set up and activate .venv-sglang, and
# make SGLang compute on a CPU, with stand-ins for its CUDA kernels. scripts/check sources this file.
# Downloads 4.3 GB and takes 10 GB of disk, so it is no part of scripts/test. `scripts/check sglang` also fetches SmolLM2-135M.

needed_gb=25
free_gb=$(df --output=avail -BG . | tail -1 | tr -dc 0-9)
if [ ! -x .venv-sglang/bin/pxd ] && [ "$free_gb" -lt "$needed_gb" ]; then
  echo "$free_gb GB of disk are free; SGLang needs up to $needed_gb GB while it is installed" >&2
  exit 1
fi
scripts/setup sglang pytest
source .venv-sglang/bin/activate

# SGLang's own settings: run on a CPU, let two ranks share it, and look for no NCCL.
export SGLANG_USE_CPU_ENGINE=1
export SGLANG_CPU_OMP_THREADS_BIND="0|0"
export SGLANG_NCCL_SO_PATH=/nowhere
export SGLANG_CACHE_DIR="$PWD/.venv-sglang/cache"
# Triton's kernels are interpreted, and nothing is compiled. The models are too small for threads.
export TRITON_INTERPRET=1 TORCH_COMPILE_DISABLE=1 OMP_NUM_THREADS=1
# tests/sglang forks its own workers; tests/support/preloaded.py is for the other environment.
export START_COLD=1
# The stand-in kernels shadow the real ones.
export PYTHONPATH="$PWD/tests/sglang/cpu_kernels${PYTHONPATH:+:$PYTHONPATH}"

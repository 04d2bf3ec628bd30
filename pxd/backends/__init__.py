"""The four libraries that compute a stage: llama.cpp, MLX, SGLang and PyTorch.

Each provides a `ModelRunner` to `pxd.worker`. Only a worker process imports them, never the daemon.
"""

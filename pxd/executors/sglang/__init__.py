"""The SGLang backend, for NVIDIA GPUs: SGLang's models and kernels without its server or scheduler.

Start at `loader.py`. Most imports of SGLang are local, because `import_sglang` must come first.
"""

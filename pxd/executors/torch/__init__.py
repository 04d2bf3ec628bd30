"""The PyTorch backend: transformers' model code with pxd's paged attention.

It is the reference for the other backends, and the fallback for models that they cannot run.
Start at `loader.py`.
"""

"""Runs the stages of a model, each in a worker process. The `Engine` and the sampler are shared;
llama.cpp, MLX, SGLang and PyTorch each provide a `ModelRunner`."""

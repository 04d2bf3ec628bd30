"""Reads the formats of weights: safetensors headers, and each quantized format once.

`reader.find_quantized` finds the quantized weights among a model's tensors, and each decodes to a
`QuantizedWeight`. Executors only repack that for their kernels.
"""

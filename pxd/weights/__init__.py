"""Reads the formats of weights: safetensors headers, and each quantised format once.

`reader.find_quantized` finds the quantised weights among a model's tensors, and each decodes to a
`QuantizedWeight`. Executors only repack that for their kernels.
"""

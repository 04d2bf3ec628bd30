"""Presents a GGUF file as a model directory: either with links to a local file, or as a sparse copy
of a file on the hub. Also reads costs, tokens and settings from GGUF headers."""

"""Finds, downloads, describes, stores and verifies a model's files. The code here blocks;
`pxd.serving.models` runs it in threads."""

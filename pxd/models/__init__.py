"""Finds, downloads, describes, stores and verifies a model's files. The code here blocks;
`pxd.serving.model_manager` runs it in threads."""

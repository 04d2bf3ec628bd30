"""The KV cache code that backends share: block tables, the memory budget, state checkpoints and
offloading to disk.

`pxd.scheduler` decides which request gets which blocks.
"""

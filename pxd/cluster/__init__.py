"""The state that all nodes share: membership, leadership, node records, plans and settings.

Nothing here does I/O or reads a clock. `pxd.p2p` and `pxd.serving` drive it.
"""

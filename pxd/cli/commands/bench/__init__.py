"""The `pxd bench` command: its options and its output. `pxd.bench` generates the load."""

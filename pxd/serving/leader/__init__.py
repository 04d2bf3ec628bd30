"""The I/O around `pxd.control`, which runs while this node leads the cluster."""

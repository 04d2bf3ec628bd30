"""What a cluster's owner does and sees: operations, status and usage.

These run in the daemon, on top of `pxd.serving`, which imports none of them.
"""

"""A node's services for models: they resolve names, fetch and verify files, and publish what is on
disk. The blocking work on files is in `pxd.models`."""

"""The commands that start, stop, configure and update a node, and show its log."""

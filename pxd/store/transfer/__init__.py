"""Reads bytes from other nodes and from the hub, and serves them to other nodes."""

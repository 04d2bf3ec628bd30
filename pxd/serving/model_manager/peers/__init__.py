"""Transfers model files between nodes: the messages, the server, and the fetching side."""

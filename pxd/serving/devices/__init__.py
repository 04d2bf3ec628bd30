"""Keeps this node's devices usable, and its record of their memory and speed up to date."""

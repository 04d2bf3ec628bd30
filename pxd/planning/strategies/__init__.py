"""Algorithms that assign layers to nodes by capacity: Parallax's greedy and dynamic allocators, and
the searches for a placement that fits."""

"""A node's policy for its stages: which start, stay, resize and end, and what follows a failure.

Start at `reconciler.py`. Nothing here does I/O or reads a clock, and times are in seconds.
"""

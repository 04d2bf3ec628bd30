"""The leader's policy: which models are loaded where, and when they move.

Start at `reconcile.py`. Nothing here does I/O or reads a clock. README.md has the numbered rules.
"""

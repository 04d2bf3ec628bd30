"""Checks that a stage computes correctly: validation at load, trials of fast paths, and health
checks while it serves.
"""

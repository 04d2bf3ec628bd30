"""Decides which node holds which layers of one model.

Start at `replan.replan`. Nothing here does I/O or reads a clock.
"""

"""Computes quantised models on CPUs, with functions that Numba compiles for the processor.

Only a stage with such weights imports these modules, because Numba takes a second to start.
"""

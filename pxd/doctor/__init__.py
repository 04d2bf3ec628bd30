"""The diagnostics of `pxd doctor`. `doctor.py` collects facts and runs the checks.

A check is a function that is named after its subject and turns facts into a list of `Finding`s.
"""

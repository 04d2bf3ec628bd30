"""The diagnostics of `pxd doctor`. `doctor.py` collects facts and runs the checks.

Each `check_*` function turns facts into a list of `Finding`s.
"""

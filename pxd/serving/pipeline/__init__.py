"""Runs this node's part of each pipeline.

`head.py` schedules steps, `stage.py` runs and forwards them, and `supervisor.py` keeps a stage's
executor process alive. `head_host.py` and `stage_host.py` start and stop these as plans change.
"""

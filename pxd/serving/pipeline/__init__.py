"""Runs this node's part of each pipeline.

`head.py` and `stage.py` are the shells of the state machines in `pxd/pipeline/`, and
`supervisor.py` keeps a stage's executor process alive. `head_host.py` and `stage_host.py` start and
stop these as plans change.
"""

"""Runs this node's part of each pipeline.

`head.py` and `stage.py` are the shells of the state machines in `pxd/pipeline/`, and
`stage_host.py` and `supervisor.py` of those in `pxd/stages/`. `head_host.py` keeps the heads.
"""

"""The head and the stages of a pipeline, as state machines without I/O or a clock.

Start with README.md. `pxd/serving/pipeline/` gives them the network, the executors and the time.
"""

"""Turns the nodes' logs of steps into the timeline and the summary of `pxd bench --trace`.

`recording.py` collects the logs, and puts them on one clock. `timeline.py` arranges the steps in
tracks, and finds the bottleneck. `queues.py` sums up the requests' waits. `chrome_format.py` writes
the tracks for a trace viewer. None of them does any I/O.
"""

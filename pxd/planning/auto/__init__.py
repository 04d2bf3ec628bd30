"""The `auto` strategy, which divides nodes into pipelines for throughput.

`problem.py` has the tables of sizes and times that all searches of the planner share.
"""

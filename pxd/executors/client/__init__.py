"""The daemon's side of an executor: chooses devices and backends, and starts, calls and watches the
worker processes.
"""

"""The daemon's side of an executor: chooses devices and backends, and starts, calls and watches the
worker processes. It also defines what both sides share: their messages, and the KV files on disk.
"""

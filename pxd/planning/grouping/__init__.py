"""Decides which devices form groups: for `--prefer latency`, and for `--tp`."""

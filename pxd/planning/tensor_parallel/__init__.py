"""Decides which devices form groups for `--tp`."""

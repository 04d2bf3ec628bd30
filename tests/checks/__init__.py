"""Checks that are too long for the suite: the code of `scripts/check`, `bench` and `households`."""

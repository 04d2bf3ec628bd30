"""Runs whole nodes in virtual time; see tests/README.md."""

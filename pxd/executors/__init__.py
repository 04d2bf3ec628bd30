"""Runs models in engines, each in a process of its own."""

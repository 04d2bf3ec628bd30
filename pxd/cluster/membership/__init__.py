"""Tracks which nodes are alive (SWIM), spreads their signed records, and derives the leader."""

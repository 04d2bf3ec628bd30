"""Reaches nodes behind NAT: relays, hole punching, and reachability checks."""

"""Fault injection into real clusters: the code of scripts/chaos, kills and abuse."""

"""Fault injection into real clusters: the code of scripts/check chaos, kills and abuse."""

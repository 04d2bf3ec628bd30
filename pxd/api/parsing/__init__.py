"""Parses and validates the request fields that several dialects share."""

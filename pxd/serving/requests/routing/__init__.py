"""Chooses a pipeline for each request, and avoids pipelines that fail or do not respond."""

"""A load generator for any OpenAI-compatible server, and the metrics of its runs.

The command that uses it is in `pxd.cli.commands.bench`.
"""

"""Writes stand-ins for the commands that a script calls."""

from pathlib import Path


def write_commands(directory: Path, commands: dict[str, str]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, body in commands.items():
        (directory / name).write_text(f"#!/bin/sh\n{body}\n")
        (directory / name).chmod(0o755)

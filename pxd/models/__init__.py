"""Reads and describes a model's directory. Everything here blocks. `pxd.store` gets the files."""

from pathlib import Path

DEMO_DIRECTORY = Path(__file__).parent / "demo"

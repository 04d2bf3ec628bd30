"""How large an image may be. The page and `pxd run` read this, too, so it imports nothing."""

MAX_FILE_BYTES = 64 << 20
MAX_PIXELS = 52_000_000
"""Enough for the 50 megapixels of a phone's camera, and for an 8K screen."""

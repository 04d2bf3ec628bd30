"""The commands that find, download, list, configure, pin and remove models."""

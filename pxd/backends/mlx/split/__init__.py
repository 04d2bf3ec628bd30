"""Finds by a dry run where an MLX model can be cut into stages, and which values cross each cut."""

"""What pxd knows about each family of models. The code for a family stays with its backend."""

"""`pxd doctor --full`: serves models on private nodes, and compares with the engine alone."""

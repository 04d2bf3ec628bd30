"""Estimates a model's memory and compute, its `ModelCost`, from its config.json and its tensors."""

"""Merges a LoRA adapter into its base model, and saves the result as a new model."""

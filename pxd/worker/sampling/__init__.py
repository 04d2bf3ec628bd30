"""Turns logits into tokens on any tensor library, with token masks for structured output."""

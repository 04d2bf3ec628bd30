"""Makes a copy of a model with a LoRA adapter merged in. A child process does the work."""

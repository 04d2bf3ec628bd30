"""Turns what a user typed into a list of files. Only this package knows about the tags of the hub,
Ollama, LM Studio and folders."""

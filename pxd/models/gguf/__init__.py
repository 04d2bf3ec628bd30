"""Reads GGUF models, and translates their headers into the files of a Hugging Face directory."""

"""Finds and downloads models and adapters on the Hugging Face Hub, and reads its local cache."""

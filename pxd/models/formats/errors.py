"""Defines the error for model files that cannot be used."""


class ModelError(Exception):
    """A model cannot be found, read or used; the message says what a person can do."""

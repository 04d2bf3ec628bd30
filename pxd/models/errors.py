"""Defines the errors that `pxd.models` raises."""


class ModelError(Exception):
    """A model cannot be found, read or used; the message says what a person can do."""


class CodeRefused(ModelError):
    """A model's tokenizer is code of its makers, and nobody has allowed it on this node."""


class NoRoom(ModelError):
    """The disk is full."""


class Damaged(ModelError):
    """A file differs from its digest, and cannot be fetched again."""

"""Defines the errors that `pxd.models` raises."""

from pxd.models.formats.errors import ModelError as ModelError


class RemoteCodeRefused(ModelError):
    """A model's tokenizer is remote code, and nobody has allowed it on this node."""


class DiskFull(ModelError):
    """The disk is full."""


class ChecksumError(ModelError):
    """A file differs from its digest."""


class MergeError(ModelError):
    """The process that merges a LoRA adapter has failed."""


class NoSuchModel(ModelError):
    """Neither this machine nor the hub has a model of that name."""


class HubUnavailable(ModelError):
    """The hub or the connection to it has failed, and may work again later."""


class RateLimited(HubUnavailable):
    def __init__(self, wait_s: float) -> None:
        super().__init__("Hugging Face limits requests (HTTP status 429); wait, or set HF_TOKEN")
        self.wait_s = wait_s

"""Reads the fields that every inference route takes, whatever its dialect."""

import math
from typing import Annotated

import msgspec

from pxd.bounds import Name
from pxd.serving.requests.generation import InvalidRequest
from pxd.settings import MAX_KEEP_ALIVE_S
from pxd.units import parse_signed_duration


class CommonFields(msgspec.Struct, kw_only=True):
    keep_alive: float | Annotated[str, msgspec.Meta(max_length=64)] | None = None
    """Ollama's field: seconds, or a duration such as "10m". A negative value means no limit."""
    ttl: float | None = None
    """LM Studio's field, in seconds."""
    cache_salt: Name | None = None
    """vLLM's field. Only requests with the same salt share cached prompts."""

    def keep_alive_s(self) -> float | None:
        """Return how many seconds to keep the model loaded, or None if the request does not say.

        The result may be infinite. Raises `InvalidRequest` for a malformed duration.
        """
        value = self.ttl if self.keep_alive in (None, "") else self.keep_alive
        if value is None:
            return None
        try:
            seconds = parse_signed_duration(value) if isinstance(value, str) else value
        except ValueError as error:
            raise InvalidRequest(f"keep_alive: {error}", param="keep_alive") from error
        return seconds if 0 <= seconds <= MAX_KEEP_ALIVE_S else math.inf

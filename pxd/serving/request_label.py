"""Says which request a line of the log is about, and who sent it."""

import json
import secrets

import msgspec

from pxd.views.formats import sanitize


def make_request_id() -> str:
    return secrets.token_hex(12)


class RequestLabel(msgspec.Struct, frozen=True):
    """Only the `id` goes to the pipeline."""

    id: str = msgspec.field(default_factory=make_request_id)
    key_name: str = ""
    client_request_id: str = ""

    def describe_sender(self) -> str:
        """Quote both names as JSON, so that neither can pose as another field or line."""
        sender = "no key"
        if self.key_name:
            sender = f"key {json.dumps(sanitize(self.key_name), ensure_ascii=False)}"
        if self.client_request_id:
            sender += f", X-Request-Id {json.dumps(self.client_request_id)}"
        return sender

"""A member as another node sees it, with a round-trip time."""

from tests.serving.views import Member


class Seen(Member):
    rtt: float | None = None

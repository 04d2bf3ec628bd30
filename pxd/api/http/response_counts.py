"""Counts the API's responses by their route and status, for Prometheus."""

from collections import Counter

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from pxd.serving.metrics import make_counter, render

NO_ROUTE = "none"
"""Clients can invent any number of paths, so only a route's own pattern is a label."""


class ResponseCounts:
    def __init__(self) -> None:
        self._counts: Counter[tuple[str, ...]] = Counter()

    def add(self, route: str, status: int) -> None:
        self._counts[route, str(status)] += 1

    def render(self) -> bytes:
        """Return the counts in Prometheus's text format."""
        description = "HTTP responses. A stream that fails after its headers counts as 200."
        labels = ["route", "status"]
        return render([make_counter("pxd_http_responses", description, labels, self._counts)])


class CountResponses:
    """Middleware that counts each response as it begins, including those of other middleware."""

    def __init__(self, app: ASGIApp, counts: ResponseCounts) -> None:
        self._app = app
        self._counts = counts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def counting_send(message: Message) -> None:
            if message["type"] == "http.response.start":
                route = scope.get("route")  # The router has added it by now, if one matches.
                self._counts.add(route.path if route else NO_ROUTE, message["status"])
            await send(message)

        await self._app(scope, receive, counting_send)

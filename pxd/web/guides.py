"""Serves the guides of `pxd/docs` at `/docs`.

They need no API key: they say nothing about the cluster, and a browser cannot send a key when it
follows a link. Each is rendered once, in the Markdown worker, so the daemon imports no renderer.
"""

from collections.abc import Callable, Mapping

import trio
from jinja2 import Template
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from pxd import docs
from pxd.api.access.rules import PUBLIC, RuledRoute

MAX_QUERY = 200


class Guides:
    def __init__(
        self, template: Template, render: Callable[[str], str], headers: Mapping[str, str]
    ) -> None:
        """`render` turns a guide into HTML, and may block."""
        self._template = template
        self._render = render
        # The search form works without scripts.
        policy = headers["content-security-policy"]
        policy = policy.replace("form-action 'none'", "form-action 'self'")
        self._headers = {**headers, "content-security-policy": policy}
        self._rendered: dict[str, str] = {}
        self._render_lock = trio.Lock()
        """Keeps concurrent requests from rendering the same guide twice."""

    def routes(self) -> list[RuledRoute]:
        return [RuledRoute(path, self.show, PUBLIC) for path in ("/docs", "/docs/{topic}")]

    async def show(self, request: Request) -> Response:
        """Serve a guide, the index (the empty topic), or a search. Unknown topics are searched
        for."""
        topic = request.path_params.get("topic", "")
        if topic in docs.PICTURES:
            picture = await trio.Path(docs.DIRECTORY, topic).read_bytes()
            return Response(picture, 200, self._headers, "image/png")
        if topic and topic not in docs.titles():
            return self._respond(404, query=topic[:MAX_QUERY])
        # URLs are relative, so the index needs a trailing slash, and a guide must not have one.
        has_slash = request.scope["raw_path"].endswith(b"/")
        needs_slash = not topic
        if has_slash != needs_slash:
            path = f"../{topic}" if topic else "docs/"
            query = f"?{request.url.query}" if request.url.query else ""
            return RedirectResponse(path + query, 302, self._headers)
        if query := request.query_params.get("q", "").strip():
            return self._respond(200, query=query[:MAX_QUERY])
        async with self._render_lock:
            if topic not in self._rendered:
                text = docs.read(topic or docs.INDEX)
                self._rendered[topic] = await trio.to_thread.run_sync(self._render, text)
        return self._respond(200, topic=topic)

    def _respond(self, status: int, *, topic: str = "", query: str = "") -> Response:
        html = self._template.render(
            titles=docs.titles(),
            topic=topic,
            content=self._rendered.get(topic, ""),
            query=query,
            results=docs.search(query) if query else [],
        )
        return Response(html, status, self._headers, "text/html")

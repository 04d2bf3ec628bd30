"""An HTTP client for a node of a test cluster."""

import httpx

from pxd.api.app import create_app
from tests.api.fakes import FakeDaemon
from tests.serving.harness import ServingNode


def http_client(node: ServingNode) -> httpx.AsyncClient:
    daemon = FakeDaemon()
    daemon.ingress = node.ingress  # type: ignore[assignment]
    transport = httpx.ASGITransport(create_app(daemon))
    return httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=None)

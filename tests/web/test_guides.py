"""The guides at `/docs`."""

import re
from collections.abc import Iterator
from urllib.parse import urldefrag, urljoin

import httpx
import pytest

from pxd import docs
from tests.api.fakes import DEADLINE_S, live_server


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    """Has no key, and looks like a proxy's client, which needs one for the API."""
    headers = {"x-forwarded-for": "192.0.2.1"}
    with (
        live_server() as server,
        httpx.Client(
            base_url=server.url, headers=headers, timeout=DEADLINE_S, follow_redirects=True
        ) as client,
    ):
        assert client.get("/v1/models").status_code == 401
        yield client


@pytest.mark.slow
def test_all_links_and_anchors_in_served_guides_resolve(client: httpx.Client) -> None:
    pages: dict[str, str] = {}
    waiting = [str(client.get(path).url) for path in ("/docs", "/docs/api/", "/docs?q=tailscale")]
    while waiting:
        url, anchor = urldefrag(waiting.pop())
        if url not in pages:
            pages[url] = client.get(url).raise_for_status().text
            links = re.findall(r' (?:href|src)="(?!https:|\.\./")([^"]+)"', pages[url])
            waiting += [urljoin(url, link) for link in links]
        assert not anchor or f'id="{anchor}"' in pages[url], url
    assert {url.rpartition("/")[2] for url in pages} >= docs.titles().keys()


def test_docs_route_escapes_search_query_and_rejects_path_traversal(client: httpx.Client) -> None:
    response = client.get("/docs/", params={"q": '"><script>files</script>'})
    assert "Where are my files?" in response.text
    assert "<script>files" not in response.text
    assert "script-src 'self'" in response.headers["content-security-policy"]
    for topic in ("..%2FREADME", "README", "__init__"):
        assert client.get(f"/docs/{topic}").status_code == 404


def test_search_understands_computer_as_machine() -> None:
    assert docs.search("How do I add another computer?")[0].heading == "Add a machine"

"""`/metrics` counts responses by route and status."""

import httpx
from prometheus_client.parser import text_string_to_metric_families

from tests.api.access.key_requests import chat, make
from tests.api.fakes import LiveServer


def test_refusals_are_counted_and_invented_paths_make_no_series(server: LiveServer) -> None:
    key = make(server, "laura", "demo")
    chat(server, key)
    chat(server, key, model="other")
    for name in ("a", "b"):
        httpx.get(f"{server.url}/{name}")
        httpx.get(f"{server.url}/v1/models/{name}")
    [family] = text_string_to_metric_families(httpx.get(f"{server.url}/metrics").text)
    assert {tuple(sample.labels.values()): sample.value for sample in family.samples} == {
        ("/v1/chat/completions", "200"): 1,
        ("/v1/chat/completions", "403"): 1,
        ("/v1/models/{id:path}", "404"): 2,
        ("none", "404"): 2,
    }

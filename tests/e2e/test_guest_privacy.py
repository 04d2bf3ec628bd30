"""No route tells a guest the owner's paths, the cluster's ticket, or the names of other keys."""

import json
import shutil
from pathlib import Path

import httpx
import pytest

from pxd.api.app import create_app
from pxd.identity import TICKET_PREFIX
from pxd.models import DEMO_DIRECTORY
from pxd.web.routes import page_routes
from tests.api.fakes import FakeDaemon

from .daemons import DEADLINE_S, Daemon, serving_on

pytestmark = pytest.mark.slow

CHAT = {"messages": [{"role": "user", "content": "What is 1 + 2?"}], "max_tokens": 2}


def test_no_route_shows_a_guest_paths_tickets_or_other_keys(tmp_path: Path) -> None:
    folder = tmp_path / "Anna's hidden folder" / "taxes"
    for name in ("served", "moved"):
        shutil.copytree(DEMO_DIRECTORY, folder / name)
    with (folder / "moved/model.safetensors").open("r+b") as weights:
        weights.seek(-2, 2)
        weights.write(b"\0\0")
    anna = Daemon(tmp_path, "anna", "--model", str(folder / "served"))
    try:
        anna.wait_status(serving_on(1), "the model serves")
        assert anna.pxd("pull", str(folder / "moved")).returncode == 0
        # Now messages have paths, too.
        shutil.rmtree(folder / "moved")
        assert "hidden folder" in anna.pxd("pin", "moved").stderr
        guest, other = (
            json.loads(anna.pxd("key", "create", name, "--json").stdout)["key"]
            for name in ("guest", "other-persons-key")
        )
        with httpx.Client(base_url=anna.url, timeout=DEADLINE_S) as client:
            client.post("/v1/chat/completions", json=CHAT, headers={"x-api-key": other})
            assert "hidden folder" in client.get("/cluster/status").text, "the owner's account"
            client.headers.update({"x-api-key": guest, "accept": "text/html"})
            for route in create_app(FakeDaemon(), page_routes).routes:
                if route.path.startswith("/docs") or route.path.endswith((".js", ".css")):
                    continue  # These are the same everywhere.
                method = min(route.methods - {"HEAD"})
                for model in ("served", "moved"):
                    path = route.path.replace("{id:path}", model)
                    response = client.request(
                        method,
                        path,
                        params={"model": model},
                        json=None if method == "GET" else build_body(path, model),
                    )
                    assert response.status_code != 500, path
                    for secret in (tmp_path.name, "hidden folder", TICKET_PREFIX, "other-persons"):
                        assert secret not in response.text, (path, model)
            assert client.get("/cluster/status").json()["models"][0]["source"] == ".../served"
    finally:
        anna.end()


def build_body(path: str, model: str) -> dict[str, object]:
    if path.endswith(("/chat/completions", "/messages", "/api/chat")):
        return CHAT | {"model": model, "stream": path == "/api/chat"}
    return {"url": "http://anna:8470"} if path == "/page/agents" else {"model": model}

"""Who gets the page, its security headers, and that names cannot execute."""

import html
import re
from collections.abc import Iterator
from contextlib import contextmanager
from html.parser import HTMLParser

import httpx
import msgspec
import pytest

from pxd.api_types.events import Event
from pxd.api_types.status import ClusterStatus
from pxd.views.agents import AGENTS, AgentTarget
from pxd.web.routes import STATIC, TEMPLATES
from tests.api.fakes import DEADLINE_S, TOKEN, FakeDaemon, live_server

BROWSER = {"accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
EVIL = "\"><img src=x onerror=alert(1)><script>alert(1)</script>'; rm -rf ~; $(id)"


@contextmanager
def client_of(daemon: FakeDaemon) -> Iterator[httpx.Client]:
    with (
        live_server(daemon) as server,
        httpx.Client(base_url=server.url, timeout=DEADLINE_S, verify=False) as client,
    ):
        yield client


@pytest.fixture(scope="module")
def client() -> Iterator[httpx.Client]:
    with client_of(FakeDaemon()) as client:
        yield client


def test_root_returns_html_to_browsers_and_json_to_other_clients(client: httpx.Client) -> None:
    page = client.get("/", headers=BROWSER)
    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert "Healthy: demo is loaded" in page.text
    for accept in ("*/*", "application/json"):
        assert client.get("/", headers={"accept": accept}).json() == {"status": "ok"}
    head = client.head("/", headers=BROWSER)
    assert (head.status_code, head.headers["content-type"]) == (200, "application/json")


def test_only_the_owner_sees_who_changed_what() -> None:
    daemon = FakeDaemon()
    change = Event(at=1e9, kind="changed", nodes={"id": "anna"}, key="ops", reason="drained ben")
    daemon.changes = (change,)
    with client_of(daemon) as client:
        for _ in range(2):  # Each gets its own copy from the cache.
            owners = client.get("/page/cluster", headers={"X-Pxd-Control": TOKEN}).text
            assert "the key ops, through anna, drained ben" in owners
            assert "drained ben" not in client.get("/page/cluster").text


def test_page_responses_have_strict_csp_and_security_headers(client: httpx.Client) -> None:
    answers = [
        client.get("/", headers=BROWSER),
        client.get("/page/cluster"),
        client.post("/page/markdown", json={"text": "hi"}),
        client.post("/page/text", json={"file": "aGk="}),
        *(client.get(f"/page/{file.name}") for file in STATIC.iterdir()),
    ]
    for answer in answers:
        assert answer.status_code == 200
        policy = answer.headers["content-security-policy"]
        assert re.match(
            r"default-src 'none'; script-src 'self' 'sha256-\S+'; style-src 'self';", policy
        )
        assert "unsafe" not in policy
        assert "frame-ancestors 'none'" in policy
        assert answer.headers["x-content-type-options"] == "nosniff"
        assert answer.headers["cross-origin-resource-policy"] == "same-origin"
        assert "access-control-allow-origin" not in answer.headers
    assert sum(len(answer.content) for answer in answers) < 160_000


def test_katex_is_served_with_its_fonts_and_nothing_beside_it(client: httpx.Client) -> None:
    sheet = client.get("/page/katex/katex.min.css")
    names = ["katex.min.js", *re.findall(r"url\((fonts/[^)]*\.woff2)\)", sheet.text)]
    answers = [sheet, *(client.get(f"/page/katex/{name}") for name in names)]
    assert {answer.status_code for answer in answers} == {200}
    assert answers[-1].headers["content-type"] == "font/woff2"
    assert sum(len(answer.content) for answer in answers) < 600_000
    assert client.get("/page/katex/..%2Fstatic%2Fdom.js").status_code == 404


def test_static_files_and_templates_have_no_absolute_url_paths() -> None:
    absolute = re.compile(r"""(href|src|action)="/|url\(['"]?/|(fetch|EventSource|import)\(['`]/""")
    files = [*STATIC.iterdir(), *TEMPLATES.iterdir()]
    assert [file.name for file in files if absolute.search(file.read_text())] == []


def test_dashboard_is_cached_until_visible_status_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pxd.web.dashboard_cache.POLL_INTERVAL_S", 0.0)
    daemon = FakeDaemon()
    calls = 0
    of_fake = daemon.status_with_speeds

    async def count() -> ClusterStatus:
        nonlocal calls
        calls += 1
        return await of_fake()

    monkeypatch.setattr(daemon, "status_with_speeds", count)
    with client_of(daemon) as client:
        first = client.get("/page/cluster")
        for uptime in range(3):
            [anna, *others] = daemon.cluster.nodes
            later = msgspec.structs.replace(anna, since=anna.since + 1, rtt_ms=uptime)
            daemon.cluster = msgspec.structs.replace(
                daemon.cluster, uptime=uptime, nodes=[later, *others]
            )
            assert client.get("/page/cluster").text == first.text
        assert calls <= 2, "one, and another if half a minute has just begun"
        gone = msgspec.structs.replace(later, state="dead")
        daemon.cluster = msgspec.structs.replace(daemon.cluster, nodes=[gone, *others])
        assert "anna is offline" in client.get("/page/cluster").text


def test_failed_dashboard_render_is_retried_on_next_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    daemon = FakeDaemon()
    of_fake = daemon.status_with_speeds

    async def fail() -> ClusterStatus:
        monkeypatch.setattr(daemon, "status_with_speeds", of_fake)
        raise OSError

    monkeypatch.setattr(daemon, "status_with_speeds", fail)
    with client_of(daemon) as client:
        assert [client.get("/page/cluster").status_code for _ in range(2)] == [500, 200]


def test_resume_button_is_shown_only_if_drained_node_is_online(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("pxd.web.dashboard_cache.POLL_INTERVAL_S", 0.0)
    daemon = FakeDaemon()
    [anna, *_] = daemon.cluster.nodes
    with client_of(daemon) as client:
        for state, offers in (("alive", True), ("dead", False)):
            paused = msgspec.structs.replace(anna, state=state, drained=True, drained_until=1.8e9)
            daemon.cluster = msgspec.structs.replace(daemon.cluster, nodes=[paused])
            page = client.get("/page/cluster").text
            assert ("Resume anna" in page) == ("Free it anyway" in page) == offers
            assert 'drained until <time datetime="2027-01-15T08:00:00+00:00"' in page


@pytest.mark.parametrize(
    ("settings", "hint"),
    [
        ({}, 'aria-label="Share with the network"'),
        ({"http": "0.0.0.0:8470"}, "<code>--http 0.0.0.0:8470</code> keeps it open"),
    ],
)
def test_keys_page_shows_network_sharing_hint_for_the_listen_address(
    settings: dict[str, str], hint: str
) -> None:
    with client_of(FakeDaemon(**settings)) as client:
        assert hint in client.get("/page/keys", headers={"x-pxd-control": TOKEN}).text


def test_cross_origin_text_plain_post_to_markdown_route_returns_415(client: httpx.Client) -> None:
    headers = {"origin": "https://evil.example", "content-type": "text/plain"}
    answer = client.post("/page/markdown", content='{"text": "a"}', headers=headers)
    assert answer.status_code == 415


def test_static_file_with_matching_etag_returns_304(client: httpx.Client) -> None:
    url = "/page/page.js"
    tag = client.get(url).headers["etag"]
    again = client.get(url, headers={"if-none-match": tag})
    assert (again.status_code, again.content) == (304, b"")


class Acting(HTMLParser):
    """Collects what would run or load something."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []
        self.values: list[str | None] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        names = dict(attrs)
        self.values.append(names.get("value"))
        if tag in ("script", "img", "link"):
            self.found.append(names.get("src") or names.get("href") or "inline")
        self.found += [name for name in names if name.startswith("on") or name == "style"]


def test_page_escapes_html_in_node_and_model_names() -> None:
    daemon = FakeDaemon()
    status = daemon.cluster
    [model] = status.models
    daemon.cluster = msgspec.structs.replace(
        status,
        hints=[EVIL],
        nodes=[
            msgspec.structs.replace(node, name=EVIL, device=EVIL, problem=EVIL, files=[EVIL])
            for node in status.nodes
        ],
        models=[msgspec.structs.replace(model, name=EVIL, reason=EVIL)],
    )
    with client_of(daemon) as client:
        page = client.get("/", headers=BROWSER).text
    parser = Acting()
    parser.feed(page)
    own = ["inline", "page/icon.svg", "page/style.css", "page/page.js", "page/icon.svg"]
    assert parser.found == own
    # Buttons are about the model of that very name.
    assert EVIL in parser.values


def test_agent_launch_commands_use_the_url_sent_by_the_browser() -> None:
    daemon = FakeDaemon(http="0.0.0.0:0")
    models = daemon.cluster.models
    models[0] = msgspec.structs.replace(models[0], context=4096, capabilities=["completion"])
    with client_of(daemon) as client:
        body, owner = {"url": "https://example.org/pxd"}, {"x-pxd-control": TOKEN}
        shown = html.unescape(client.post("/page/agents", json=body, headers=owner).text)
        assert client.post("/page/agents", json={"url": "//["}, headers=owner).status_code == 400
    target = AgentTarget(url=body["url"], key="YOUR_KEY", model="demo", context=4096)
    for name, agent in AGENTS.items():
        assert f"pxd launch {name} --model demo --node https://example.org/pxd" in shown
        assert agent.recipe(target).to_shell_command() in shown

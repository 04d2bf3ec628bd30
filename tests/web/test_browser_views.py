"""The management views in a real browser: they stay true, and fit a phone."""

import re
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

pytest.importorskip("playwright")

from playwright.sync_api import Page, expect

from pxd.api_types.events import Event
from pxd.api_types.status import Progress
from pxd.api_types.stored import (
    DownloadView,
    LocalModelView,
    PulledModelView,
    StoredCopy,
    StoredModel,
)
from tests.api.access import key_requests
from tests.api.fakes import PEERS, TOKEN, FakeDaemon, LiveServer, live_server
from tests.web.user import chat, check_for_all, sign_in

pytestmark = pytest.mark.slow

PHONE = {"width": 390, "height": 800}
VIEWS = ("chat", "cluster", "models", "agents", "keys")
LIST_WIDE_PARTS = """() => [...document.querySelectorAll('html, body, main, main > section, #scroll, #events, #side, dialog')]
  .filter(part => part.scrollWidth > part.clientWidth).map(part => part.id || part.tagName)"""  # noqa: E501


@pytest.fixture
def server(page: Page) -> Iterator[LiveServer]:
    """A server at which `page` is signed in."""
    with live_server() as server:
        sign_in(page, server.url, TOKEN)
        yield server
        page.context.close()


def open_view(page: Page, view: str) -> None:
    page.evaluate("view => { location.hash = view }", view)
    expect(page.locator(f"#{view}")).to_be_visible()


def give_long_names(daemon: FakeDaemon) -> str:
    """Give everything a name of 60 characters that cannot wrap, and return the model's."""
    status = daemon.cluster
    model, pulled = "M" * 60, "P" * 60
    nodes = [replace(node, name=node.name[0].upper() * 60) for node in status.nodes]
    nodes[1] = replace(nodes[1], drained=True, drain_blocked_by=[model])
    nodes[2] = replace(nodes[2], state="dead")
    copy = StoredCopy(node=PEERS["anna"], size=1 << 30, whole=True)
    note = f"1.2 of 40.0 GiB for {nodes[0].name}, waiting for Hugging Face"
    download = DownloadView(
        node=copy.node, model=pulled, repository=pulled, done=1, total=9, error=f"{pulled} failed"
    )
    daemon.cluster = replace(
        status,
        nodes=nodes,
        models=[replace(status.models[0], name=model)],
        stored=[StoredModel(name=model, complete=True, copies=[copy])],
        added=[PulledModelView(name=pulled, state="fetching")],
        downloads=[download],
        progress={pulled: Progress(f"Downloading {pulled}", 3, note)},
        events=[Event(at=1e9, kind="died", nodes={nodes[2].id: nodes[2].name})],
    )
    daemon.other_programs_models = [
        LocalModelView(name="L" * 60, program="Ollama", format="GGUF", size=1)
    ]
    return model


def test_no_view_scrolls_sideways_on_a_phone_with_long_names(
    page: Page, server: LiveServer
) -> None:
    page.set_viewport_size(PHONE)
    chat(page, "W" * 60)
    model = give_long_names(server.daemon)
    key_requests.make(server, "K" * 60, model)
    expect(page.locator("#model")).to_contain_text(model)
    open_view(page, "cluster")
    page.get_by_role("button", name="Add a machine").click()
    last_parts = ("#turns", "[data-invitation]", "#local-models li", "#agent-model", "#key-list td")
    for view, last_part in zip(VIEWS, last_parts, strict=True):
        open_view(page, view)
        expect(page.locator(last_part).first).to_be_visible()
        assert page.evaluate(LIST_WIDE_PARTS) == [], view


@pytest.mark.usefixtures("server")
def test_every_view_says_that_the_node_does_not_respond(page: Page) -> None:
    page.set_viewport_size(PHONE)
    page.route("**/page/cluster", lambda route: route.abort("connectionreset"))
    for view in VIEWS:
        open_view(page, view)
        expect(page.locator("#lost")).to_be_in_viewport(ratio=1)
        expect(page.locator(".state.loaded:visible")).to_have_count(0)
        assert "machines online" not in page.locator("body").inner_text()
    page.unroute("**/page/cluster")
    expect(page.locator("#lost")).to_be_hidden()
    page.route("**/page/cluster", lambda _: None)  # The node hangs.
    expect(page.locator("#lost")).to_be_visible()


def test_alias_can_change_its_case_and_is_not_split_at_spaces(
    page: Page, server: LiveServer
) -> None:
    open_view(page, "models")
    for aliases in ("coder", "Coder", "my fast model"):
        page.get_by_role("button", name="Settings of demo").click()
        expect(page.get_by_label("Requests to reserve memory for")).to_be_visible()
        page.get_by_label("Aliases").fill(aliases)
        page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("'my fast model' cannot be an alias")
    assert server.daemon.model_settings.aliases() == {"Coder": "demo"}


def test_key_is_checked_counted_and_gone_once_revoked(page: Page, server: LiveServer) -> None:
    open_view(page, "keys")
    page.get_by_label("Name", exact=True).fill("laura")
    page.get_by_label("Allowed models").fill("dmeo")
    page.keyboard.press("Enter")
    expect(page.locator("#toast")).to_contain_text("there is no model 'dmeo'")
    page.get_by_label("Allowed models").fill("demo, acme/other")
    page.keyboard.press("Enter")
    expect(page.locator("#new-key")).to_contain_text("only after pxd pull acme/other")
    key = page.locator("#new-key .command code").first.inner_text()
    assert key_requests.chat(server, key, model="demo").status_code == 200
    expect(page.locator("[data-key] [data-label=Requests]")).to_have_text("1")
    page.once("dialog", lambda dialog: dialog.accept())
    page.get_by_role("button", name="Revoke").click()
    expect(page.locator("#new-key")).not_to_contain_text(key)


def test_used_invitation_goes_and_a_model_on_disk_comes_to_the_agents(
    page: Page, server: LiveServer
) -> None:
    daemon = server.daemon
    open_view(page, "cluster")
    page.get_by_role("button", name="Add a machine").click()
    expect(page.locator("#findings")).to_contain_text("pxd join")
    daemon.invitation = replace(daemon.invitation, state="used")
    expect(page.locator("#findings")).to_contain_text("has been used")
    page.get_by_role("button", name="New invitation").click()
    expect(page.locator("#findings")).to_contain_text("pxd join")

    open_view(page, "agents")
    expect(page.locator("#agent-model option")).to_have_text(["demo"])
    stored = StoredModel(name="big", complete=True, capabilities=["completion"], max_context=99_000)
    daemon.cluster = replace(daemon.cluster, stored=[stored])
    page.locator("#agent-model").select_option("big")
    expect(page.locator("#recipes")).to_contain_text("estimated context of 99,000 tokens")
    expect(page.locator("#recipes")).to_contain_text("--model big")


def test_sign_out_ends_the_session_on_the_node(page: Page, server: LiveServer) -> None:
    [cookie] = page.context.cookies()
    secret = page.evaluate("localStorage.getItem('pxd.signed-in')")
    with page.expect_event("load"):
        page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("button", name="Sign out")).to_be_hidden()
    page.context.add_cookies([cookie])
    response = page.request.get(f"{server.url}/cluster/bans", headers={"X-Pxd-Page": secret})
    assert response.status == 403


def test_sign_in_form_takes_a_whole_link(page: Page) -> None:
    with live_server(FakeDaemon(http="0.0.0.0:0")) as server:
        page.goto(server.url)
        link = f"{server.url}/#key={key_requests.make(server, 'laura')}"
        page.get_by_role("textbox", name="API key").fill(link)
        page.keyboard.press("Enter")
        expect(page.locator("#prompt")).to_be_visible()
        page.close()


def test_forget_asks_first(page: Page, server: LiveServer) -> None:
    give_long_names(server.daemon)
    open_view(page, "cluster")
    questions = []
    page.once("dialog", lambda dialog: (questions.append(dialog.message), dialog.dismiss()))
    page.get_by_role("button", name="Forget").click()
    assert [question[:7] for question in questions] == ["Forget "]
    expect(page.locator("#toast")).to_be_empty()


def test_key_form_trims_the_name_and_says_how_many_models_it_takes(
    page: Page, server: LiveServer
) -> None:
    key_requests.make(server, "laura")
    open_view(page, "keys")
    expect(page.locator("[data-label=Created]")).to_have_text(re.compile(r"^\d{4}-\d\d-\d\d$"))
    page.get_by_label("Name", exact=True).fill(" laura ")
    models = page.get_by_label("Allowed models")
    for count, is_valid in ((9, False), (8, True)):
        models.fill(", ".join(["demo"] * count))
        assert models.evaluate("field => field.checkValidity()") == is_valid
    page.keyboard.press("Enter")
    expect(page.locator("#toast")).to_contain_text("already")
    expect(page.locator("#key-list [data-label=Created]")).to_have_count(1)


def test_settings_keep_a_space_as_stop_sequence_and_errors_name_the_field(
    page: Page, server: LiveServer
) -> None:
    open_view(page, "models")
    page.get_by_role("button", name="Settings of demo").click()
    page.get_by_label("Stop sequences").fill(" ")
    page.get_by_role("button", name="Save").click()
    expect(page.locator("#toast")).to_contain_text("are saved")
    page.get_by_role("button", name="Settings of demo").click()
    expect(page.get_by_label("Stop sequences")).to_have_value(" \n")
    error = {"error": {"message": "Lower `--context`, or run `pxd set demo --context 4k`"}}
    page.route("**/models/set", lambda route: route.fulfill(status=400, json=error))
    page.get_by_role("button", name="Save").click()
    expect(page.locator("dialog [role=alert]")).to_have_text(
        re.compile("Lower “Context.*”, or run pxd set demo --context 4k")
    )


def test_launch_line_names_a_node_that_has_its_own_data_directory(
    page: Page, server: LiveServer
) -> None:
    open_view(page, "agents")
    expect(page.locator(".agent .command").first).to_contain_text(f"--node {server.url}")
    expect(page.get_by_text("Replace YOUR_KEY")).to_have_count(0)


def test_budget_is_set_with_a_key_and_changed_later(page: Page, server: LiveServer) -> None:
    open_view(page, "keys")
    page.get_by_label("Name", exact=True).fill("ci")
    page.get_by_label("Tokens per day").fill("2000")
    page.get_by_label("Max tokens per response").fill("50")
    page.keyboard.press("Enter")
    expect(page.locator(".budget")).to_contain_text("2,000 tokens per day, 50 output tokens")
    dialog = page.get_by_role("dialog")
    page.get_by_role("button", name="Edit ci").click()
    dialog.get_by_role("button", name="Save").click()
    expect(page.locator("#toast")).to_have_text("Nothing has changed.")
    page.get_by_role("button", name="Edit ci").click()
    check_for_all(page)
    budget = dialog.get_by_label("Tokens per day")
    expect(budget).to_have_value("2000")
    budget.fill("1" + "0" * 30)
    assert not budget.evaluate("field => field.checkValidity()")
    budget.fill("")
    page.keyboard.press("Enter")
    expect(page.locator(".budget")).to_have_text("ci may use 50 output tokens per response.")
    page.get_by_label("Name", exact=True).fill("scraper")
    page.get_by_label("Tokens per day").fill("5")
    page.locator("#keys select[name=role]").select_option("metrics")
    page.get_by_role("button", name="Create a key").click()
    expect(page.locator("#new-key")).to_contain_text("API key for scraper")
    expect(page.locator("[data-key=scraper] [data-label=Role]")).to_have_text("metrics")
    page.get_by_role("button", name="Edit ci").click()
    dialog.get_by_label("Role").select_option("admin")
    expect(dialog.get_by_label("Max tokens per response")).to_be_hidden()
    dialog.get_by_role("button", name="Save").click()
    expect(dialog.get_by_role("alert")).to_contain_text("empty their fields")
    dialog.get_by_label("Role").select_option("user")
    dialog.get_by_label("Max tokens per response").fill("")
    dialog.get_by_label("Role").select_option("admin")
    dialog.get_by_role("button", name="Save").click()
    expect(page.locator("[data-key=ci] [data-label=Role]")).to_have_text("admin")
    expect(page.locator(".budget")).to_have_count(0)


@pytest.mark.parametrize(("role", "words"), [("metrics", "read the metrics"), ("admin", "manages")])
def test_key_that_cannot_chat_is_explained_and_gives_way(page: Page, role: str, words: str) -> None:
    with live_server(FakeDaemon(http="0.0.0.0:0")) as server:
        link = f"{server.url}/#key={key_requests.make(server, 'other', role=role)}"
        page.goto(link)
        expect(page.get_by_text(words).filter(visible=True)).to_have_count(1)
        expect(page.locator("#prompt")).to_be_hidden()
        with page.expect_event("load"):
            page.locator("[data-sign-out]:visible").first.click()
        assert page.evaluate("localStorage.getItem('pxd.api-key')") is None
        page.goto(link)
        expect(page.get_by_text(words).filter(visible=True)).to_have_count(1)
        page.goto(f"{server.url}/#key={key_requests.make(server, 'laura')}")
        expect(page.locator("#prompt")).to_be_visible()
        page.close()


def test_change_of_role_keeps_the_limits_and_tells_the_guest(page, server, browser):
    key = key_requests.make(server, "ci", "demo", tokens_per_day=2000)
    open_view(page, "keys")

    def change_role(role):
        page.get_by_role("button", name="Edit ci").click()
        page.get_by_role("dialog").get_by_label("Role").select_option(role)
        page.get_by_role("dialog").get_by_role("button", name="Save").click()
        expect(page.locator("[data-key=ci] [data-label=Role]")).to_have_text(role)

    with browser.new_context() as others:
        guest = others.new_page()
        guest.goto(f"{server.url}/#key={key}")
        expect(guest.locator("#model")).to_have_value("demo")
        change_role("metrics")
        expect(guest.locator("#sign-in")).to_contain_text("has the role metrics")
        expect(guest.locator("#lost")).to_be_hidden()
    change_role("user")
    expect(page.locator(".budget")).to_contain_text("2,000 tokens per day")
    assert key_requests.chat(server, key, model="other").status_code == 403


def test_only_an_expired_session_signs_the_owner_out(page, server):
    key_requests.make(server, "ci")
    open_view(page, "keys")
    error = {"error": {"message": "made on another machine", "code": "forbidden"}}
    page.route("**/api-keys/set", lambda route: route.fulfill(status=403, json=error))
    page.get_by_role("button", name="Edit ci").click()
    page.get_by_role("dialog").get_by_label("Role").select_option("admin")
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("dialog")).to_contain_text("made on another machine")
    expect(page.locator("body")).to_have_class(re.compile("signed"))
    page.context.clear_cookies()
    page.get_by_role("button", name="Save").click()
    expect(page.locator("body")).not_to_have_class(re.compile("signed"))

"""The chat in a real browser: it shows what the model wrote, and sends and keeps what it shows."""

from collections.abc import Iterator

import pytest
import trio
from msgspec.structs import replace

pytest.importorskip("playwright")

from playwright.sync_api import Page, expect

from pxd.serving.requests.generation import Delta
from tests.api.fakes import TOKEN, LiveServer, live_server
from tests.web.user import chat, last_prompt, open_tab, send, sign_in

pytestmark = pytest.mark.slow

FILL_LOCAL_STORAGE = """() => {
  for (let size = 1 << 22, key = 0; size; size >>= 1)
    try { for (;;) localStorage.setItem(key++, 'x'.repeat(size)) } catch {}
}"""


@pytest.fixture
def server(page: Page) -> Iterator[LiveServer]:
    """A server whose chat is open in `page`."""
    with live_server() as server:
        page.goto(server.url)
        expect(page.locator("#model")).to_have_value("demo")
        yield server
        page.context.close()


def start_reply(page: Page, server: LiveServer) -> trio.Event:
    """Have a reply begin, and return the event that lets it end."""
    resume = trio.Event()
    server.daemon.ingress.scripts.append([Delta("Once", 1), resume, Delta(" more", 1, "stop")])
    send(page, "A story")
    expect(page.locator(".assistant .text").last).to_have_text("Once")
    return resume


def new_chat(page: Page) -> None:
    page.locator("[data-new]:visible").click()


def wait_for_overflow(page: Page) -> None:
    """Wait for the writes to IndexedDB, which Chromium aborts if their page goes first."""
    # A transaction begins only after the earlier writes to its store have ended.
    page.evaluate("""async () => {
      const script = document.querySelector('script[type=module]').src
      const { openStore } = await import(new URL('database.js', script))
      await openStore('pxd.overflow', 'records')('readonly', store => store.count())
    }""")


def test_phone_scrolls_only_the_table_or_formula_that_is_too_wide(
    page: Page, server: LiveServer
) -> None:
    page.set_viewport_size({"width": 390, "height": 800})
    table = "|a" * 8 + "|\n" + "|-" * 8 + "|\n" + "|1991|Python" * 4 + "|"
    send(page, f"{table}\n\nSo ${'x+' * 60}1$ and $\\boxed{{1}} \\cancel{{5}}$")
    expect(page.locator(".assistant .katex")).to_have_count(2)
    count_lines = """cells => cells.map(cell => {
      const range = new Range()
      range.selectNodeContents(cell)
      return range.getClientRects().length
    })"""
    assert page.locator(".assistant td").evaluate_all(count_lines) == [1] * 8
    assert page.locator("#scroll").evaluate("area => area.scrollWidth <= area.clientWidth")


def test_double_click_sends_once_and_an_empty_reply_is_not_sent_back(
    page: Page, server: LiveServer
) -> None:
    ingress = server.daemon.ingress
    resume = trio.Event()
    ingress.scripts += [[resume, Delta("1", 1, "stop")], [trio.Event()]]
    page.locator("#prompt").fill("one")
    page.locator("#send").dblclick(delay=50)
    server.set(resume)
    expect(page.locator(".assistant[aria-busy=false] .text")).to_have_text("1")
    with page.expect_response("**/chat/completions"):
        send(page, "two")
    page.get_by_role("button", name="Stop").click()
    expect(page.locator("#send")).to_have_text("Send")
    chat(page, "three")
    assert last_prompt(ingress) == ["one", "1", "two\n\nthree"]


def test_settings_are_checked_and_stay_with_their_conversation(
    page: Page, server: LiveServer
) -> None:
    page.locator("#tune").click()
    page.get_by_label("System prompt").fill("Be brief.")
    page.get_by_label("Temperature").fill("3")
    page.reload()
    send(page, "one")
    expect(page.get_by_label("Temperature")).to_be_focused()
    page.get_by_label("Temperature").fill("0.75")
    chat(page, "one")
    assert last_prompt(server.daemon.ingress) == ["Be brief.", "one"]
    expect(page.locator("#tune")).to_have_class("changed")
    new_chat(page)
    chat(page, "two")
    assert last_prompt(server.daemon.ingress) == ["two"]


def test_second_tab_waits_for_the_reply_that_the_first_writes(
    page: Page, server: LiveServer
) -> None:
    resume = start_reply(page, server)
    second = open_tab(page)
    expect(second.locator(".foot")).to_have_text("being written in another tab")
    send(second, "Thanks")
    expect(second.locator("#toast")).to_contain_text("Not sent")
    server.set(resume)
    expect(second.locator(".assistant[aria-busy=false] .text")).to_have_text("Once more")
    chat(second, "Thanks")
    assert last_prompt(server.daemon.ingress) == ["A story", "Once more", "Thanks"]


@pytest.mark.usefixtures("server")
def test_double_click_deletes_once_and_undo_restores_all(page: Page) -> None:
    for text in ("one", "two", "three"):
        new_chat(page)
        chat(page, text)
    page.locator("#delete").dblclick()
    expect(page.locator("#chats li")).to_have_text(["two", "one"])
    page.locator("#delete").click()
    page.get_by_role("button", name="Undo").click()
    expect(page.locator("#chats li")).to_have_text(["three", "two", "one"])


def test_reload_keeps_the_conversation_its_draft_and_an_open_edit(
    page: Page, server: LiveServer
) -> None:
    chat(page, "one")
    first_address = page.url
    new_chat(page)
    page.reload()
    expect(page.locator("#hello")).to_be_visible()
    chat(page, "two")
    page.go_back()
    expect(page.locator(".user .text")).to_have_text("one")
    page.locator("#prompt").fill("unsent")
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Edit your message").fill("edited")
    page.get_by_role("link", name="Cluster", exact=True).click()
    page.reload()
    page.get_by_role("link", name="Chat", exact=True).click()
    expect(page).to_have_url(first_address)
    expect(page.get_by_label("Edit your message")).to_have_value("edited")
    expect(page.locator("#prompt")).to_have_value("unsent")
    expect(open_tab(page).locator(".user .text")).to_have_text("one")
    page.goto(f"{server.url}/#chat/unknown")
    expect(page.locator("#toast")).to_contain_text("does not have that conversation")


def test_cancelling_an_edit_or_opening_the_guides_leaves_the_reply_running(
    page: Page, server: LiveServer
) -> None:
    resume = start_reply(page, server)
    page.get_by_role("button", name="Edit").click()
    page.keyboard.press("Escape")
    expect(page.locator(".edit")).to_be_hidden()
    with page.expect_popup():
        page.get_by_role("link", name="Docs").click()
    server.set(resume)
    expect(page.locator(".assistant .text")).to_have_text("Once more")


def test_full_local_storage_loses_no_message(page: Page, server: LiveServer) -> None:
    chat(page, "one")
    second = open_tab(page)
    page.evaluate(FILL_LOCAL_STORAGE)
    chat(page, "two")
    expect(second.locator(".assistant .text")).to_have_text(["one", "two"])
    new_chat(page)
    chat(page, "three")
    wait_for_overflow(page)
    sign_in(page, server.url, TOKEN)
    expect(page.locator(".assistant .text")).to_have_text("three")
    page.locator("#delete").click()
    expect(second.locator("#chats li")).to_have_text(["one"])
    wait_for_overflow(page)
    page.reload()
    expect(page.locator("#chats li")).to_have_text(["one"])
    expect(page.locator(".assistant .text")).to_have_text(["one", "two"])


@pytest.mark.usefixtures("server")
def test_tab_that_misses_an_overflow_does_not_erase_the_conversation(page):
    chat(page, "one")
    second = open_tab(page)
    expect(second.locator(".assistant .text")).to_have_text(["one"])
    second.evaluate("""() => addEventListener('storage', ({ newValue }) => {
      if (!newValue) document.body.dataset.moved = true
    })""")
    page.evaluate("() => { BroadcastChannel.prototype.postMessage = () => {} }")
    page.evaluate(FILL_LOCAL_STORAGE)
    page.evaluate("""async () => {
      const script = document.querySelector('script[type=module]').src
      const { chats, update } = await import(new URL('store.js', script))
      update([...chats.values()][0], { title: 'long '.repeat(1000) })
    }""")
    expect(second.locator("body[data-moved]")).to_be_attached()
    second.reload()
    expect(second.locator(".assistant .text")).to_have_text(["one"])


@pytest.mark.usefixtures("server")
def test_reply_is_rendered_once_the_connection_is_back(page: Page) -> None:
    page.route("**/page/markdown", lambda route: route.abort("connectionreset"))
    chat(page, "**bold**")
    page.unroute("**/page/markdown")
    expect(page.locator(".assistant strong")).to_have_text("bold")


def test_regenerate_without_a_connection_keeps_the_answer(page: Page, server: LiveServer) -> None:
    chat(page, "one")
    page.route("**/chat/completions", lambda route: route.abort("connectionreset"))
    page.get_by_role("button", name="Regenerate").click()
    expect(page.locator("#refusal")).to_contain_text("Not sent: The connection to pxd was lost")
    expect(page.locator(".assistant .text")).to_have_text("one")
    expect(page.locator(".versions")).to_have_count(0)


def test_title_follows_an_edit_of_the_first_message(page: Page, server: LiveServer) -> None:
    chat(page, "one")
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Edit your message").fill("two")
    page.locator(".edit").get_by_role("button", name="Send").click()
    expect(page.locator("#chats")).to_have_text("two")


def test_file_in_a_code_page_shows_its_letters_and_can_be_read_in_another(
    page: Page, server: LiveServer
) -> None:
    content = "id;name\n" * 9 + "1;Łódź\n"
    files = [("old.csv", content.encode("cp1250")), ("new.csv", "2;Köln".encode())]
    page.locator("input[type=file]").first.set_input_files(
        [{"name": name, "mimeType": "text/csv", "buffer": data} for name, data in files]
    )
    expect(page.locator(".tray .file")).to_have_count(2)
    expect(page.locator(".tray .file").first).to_contain_text("read as")
    page.get_by_label("Encoding of old.csv").select_option("Windows-1250")
    expect(page.locator(".encoding pre")).to_have_text("1;Łódź")
    expect(page.locator(".tray .file").first).to_contain_text("read as Windows-1250")
    chat(page, "Compare")
    [sent] = last_prompt(server.daemon.ingress)
    assert sent == f"old.csv:\n```\n{content}```\n\nnew.csv:\n```\n2;Köln\n```\n\nCompare"


@pytest.mark.usefixtures("server")
def test_edit_that_is_not_sent_keeps_the_title(page: Page) -> None:
    chat(page, "First words")
    error = {"error": {"message": "no"}}
    page.route("**/chat/completions", lambda route: route.fulfill(status=400, json=error))
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Edit your message").fill("Other words")
    page.locator(".edit").get_by_role("button", name="Send").click()
    expect(page.locator("#refusal")).to_contain_text("Not sent")
    expect(page.locator("#chats")).to_have_text("First words")
    page.reload()
    expect(page.locator("#chats")).to_have_text("First words")


LIST_RECORDS = "Object.keys(localStorage).filter(key => /^pxd[.](chat|turn)/.test(key))"


def test_delete_in_a_second_tab_removes_the_reply_that_the_first_writes(page, server):
    resume = start_reply(page, server)
    second = open_tab(page)
    # As if the first tab had saved its reply again before it heard of the deletion.
    second.evaluate("""() => {
      const remove = localStorage.removeItem.bind(localStorage)
      Storage.prototype.removeItem = key => key.startsWith('pxd.turn.') || remove(key)
    }""")
    second.locator("#delete").click()
    expect(page.locator("#hello")).to_be_visible()
    server.set(resume)
    assert page.evaluate(LIST_RECORDS) == []
    page.evaluate("localStorage.setItem('pxd.turn.gone.lold0000', '{}')")
    page.reload()
    expect(page.locator("#model")).to_have_value("demo")
    assert page.evaluate(LIST_RECORDS) == []


def test_conversation_stays_with_a_removed_default_until_the_user_chooses(page, server):
    status = server.daemon.status
    server.daemon.status = lambda: replace(
        status(), variants={"poet": "demo"}, default_variant="poet"
    )
    expect(page.locator("#model")).to_have_value("poet")
    reply = 'data: {"choices": [{"delta": {"content": "one"}}]}\n\ndata: [DONE]\n\n'
    page.route("**/chat/completions", lambda route: route.fulfill(body=reply), times=1)
    chat(page, "one")
    server.daemon.status = status
    expect(page.locator("#model-gone")).to_contain_text("poet is not available")
    expect(page.locator("#model")).to_have_value("poet")
    page.get_by_role("button", name="Use demo").click()
    expect(page.locator("#model-gone")).to_be_empty()
    chat(page, "two")


@pytest.mark.usefixtures("server")
def test_system_prompt_of_a_deleted_conversation_does_not_return(page):
    page.locator("#tune").click()
    page.get_by_label("System prompt").fill("Be brief.")
    chat(page, "one")
    page.locator("#delete").click()
    page.reload()
    expect(page.locator("#model")).to_have_value("demo")
    expect(page.get_by_label("System prompt")).to_have_value("")


def test_table_of_a_pdf_can_be_enlarged_and_a_correction_survives_a_reload(page, server):
    cell = "<td width=200>{} it at the same time every evening, with a large glass of water."
    printer = page.context.browser.new_page()
    row = f"<tr>{cell.format('Take')}{cell.format('Never take')}"
    printer.set_content(f"<table><tr><td>Do<td>Do not{row * 2}</table>")
    file = {"name": "plan.pdf", "mimeType": "application/pdf", "buffer": printer.pdf()}
    printer.close()
    page.locator("input[type=file]").first.set_input_files(file)
    box = page.get_by_label("Text of plan.pdf")
    _, heading, *lines = box.input_value().splitlines()
    assert [line.index("Never") for line in lines if "Never" in line] == [
        heading.index("Do not")
    ] * 2
    small = box.bounding_box()["height"]
    page.get_by_role("button", name="Enlarge").click()
    assert box.bounding_box()["height"] > 2 * small
    expect(box).to_be_in_viewport(ratio=0.9)
    box.fill("corrected")
    page.reload()
    expect(box).to_have_value("corrected")
    chat(page, "Check")
    assert "corrected" in last_prompt(server.daemon.ingress)[0]

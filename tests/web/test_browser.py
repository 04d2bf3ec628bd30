"""The page in a real browser, at a real cluster: chat, lose a machine, and only use the keyboard.

Needs a `chromium` on the PATH.
"""

import io
import json
import re
import shutil
import webbrowser
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import msgspec
import psutil
import pytest
import trio

pytest.importorskip("playwright")

from PIL import Image
from playwright.sync_api import Page, expect

from pxd.api_types.events import Event
from pxd.api_types.stored import LocalModelView
from pxd.models import DEMO_DIRECTORY
from pxd.serving.requests.generation import ContextExceeded, Delta
from tests.api.access.key_requests import make
from tests.api.fakes import TOKEN, FakeDaemon, live_server
from tests.cli.tools import pxd, write_daemon_file
from tests.e2e.daemons import DEADLINE_S, Daemon, cluster, own_stages, wait_for
from tests.models.fake_hub import local_hub
from tests.support.tiny_models import make_tiny_model
from tests.web.user import chat, check_for_all, last_prompt, open_tab, send, sign_in

EVIL = '<img src=x onerror="document.title=1"><script>document.title=1</script>'

pytestmark = pytest.mark.slow


def test_real_cluster_page_survives_node_kill_and_adds_model_node_and_key(
    page: Page, tmp_path: Path
) -> None:
    options = ("--model", "demo", "--max-layers", "4")
    ready = lambda status: len(own_stages(status)) >= 2  # noqa: E731
    with cluster(tmp_path, ("anna", "ben", "carl"), *options, ready=ready) as daemons:
        anna = daemons[0]
        page.goto(anna.url)
        expect(page.locator("#prompt")).to_be_editable()
        expect(page.locator("#prompt")).to_be_focused()
        # Every pipeline needs one of these, so the answer cannot end before the kill.
        stopped = [executor for each in daemons[1:] for executor in each.executors()]
        for executor in stopped:
            executor.suspend()
        page.keyboard.type("Count from 1 to 20.")
        page.keyboard.press("Enter")
        answer = page.locator(".assistant").last
        wait_for(lambda: any(node["running"] for node in anna.status()["nodes"]), "it has begun")
        # There may be a better plan already, but the answer goes on where it began.
        [demo] = anna.status()["models"]
        holders = {stage["node"] for stage in (demo["retiring"] or demo["pipelines"])[0]}
        lost = next(each for each in daemons[1:] if each.id in holders)
        lost.process.kill()
        for executor in stopped:
            with suppress(psutil.NoSuchProcess):
                executor.resume()
        expect(page.locator("#send")).to_have_text("Send")
        expect(answer.locator(".text")).to_contain_text("20")
        expect(answer.locator(".foot")).to_contain_text("interrupted and resumed")
        page.get_by_role("link", name="Cluster", exact=True).press("Enter")
        expect(page.locator("#events")).to_contain_text(f"{lost.name} went offline")
        expect(page.locator("#events")).to_contain_text("was interrupted and resumed")
        token = json.loads((anna.data_dir / "daemon.json").read_text())["token"]
        sign_in(page, anna.url, token)
        # It loads while the other things are done.
        page.get_by_role("link", name="Models", exact=True).press("Enter")
        page.get_by_label("Search Hugging Face").fill(
            str(shutil.copytree(DEMO_DIRECTORY, tmp_path / "copy"))
        )
        page.keyboard.press("Enter")
        page.locator("#search-results").get_by_role("button").press("Enter")
        expect(page.locator("#toast")).to_contain_text("is pinned")
        page.get_by_role("link", name="Cluster", exact=True).press("Enter")
        page.get_by_role("button", name="Add a machine").press("Enter")
        page.get_by_text("reusable ticket").click()
        ticket = page.locator("#findings code").last.inner_text()
        dora = Daemon(tmp_path, "dora", *options, join=ticket)
        try:
            page.get_by_role("link", name="API keys").press("Enter")
            page.get_by_label("Name", exact=True).fill("laura")
            page.get_by_label("Allowed model").fill("copy")
            page.keyboard.press("Enter")
            expect(page.locator("#new-key code").filter(has_text="pxd-").first).to_contain_text(
                "pxd-"
            )
            key = page.locator("#new-key code").filter(has_text="pxd-").first.inner_text()
            [other] = (each for each in daemons[1:] if each is not lost)
            wait_for(lambda: ask_demo(other, key) == 403, "the other node knows the key's limits")
            page.once("dialog", lambda dialog: dialog.accept())
            page.get_by_role("button", name="Revoke").press("Enter")
            wait_for(lambda: ask_demo(other, key) == 200, "the key is no longer known there")

            expect(page.locator("#events")).to_contain_text("dora joined")
            expect(page.locator("#events")).to_contain_text("copy is loaded")
            page.get_by_role("link", name="Chat", exact=True).press("Enter")
            page.locator("#model").select_option("copy")
            page.get_by_role("button", name="Regenerate").press("Enter")
            expect(page.locator(".versions")).to_contain_text("2 of 2")
            expect(page.locator(".assistant .text")).to_contain_text("1")
            page.keyboard.press("Escape")  # The rest would take seconds.
            expect(page.locator(".assistant .foot")).to_contain_text("copy")
        finally:
            dora.end()
        page.close()


def test_cancel_ends_the_download_of_a_model_that_is_pulled_and_pinned(page, tmp_path, monkeypatch):
    with local_hub({"acme/tiny": make_tiny_model("llama", tmp_path / "tiny")}, monkeypatch) as hub:
        weights = sum(file.stat().st_size for file in (tmp_path / "tiny").glob("*.safetensors"))
        hub.fails_after = weights // 2
        environment = {"HF_ENDPOINT": hub.endpoint, "HF_HOME": str(tmp_path / "hub")}
        anna = Daemon(tmp_path, "anna", environment=environment, pins_demo=False)
        try:
            sign_in(
                page, anna.url, json.loads((anna.data_dir / "daemon.json").read_text())["token"]
            )
            for command in ("pull", "pin"):
                result = anna.pxd(command, "acme/tiny", "--no-wait")
                assert result.returncode == 0, result.stderr
            page.get_by_role("link", name="Models", exact=True).click()
            expect(page.locator("#models li", has_text="acme/tiny")).to_contain_text("pinned")
            page.get_by_role("button", name="Cancel acme/tiny").click()
            expect(page.locator("#toast")).to_contain_text("is cancelled")
            anna.wait_status(
                lambda status: not (status["downloads"] or status["added"] or status["pinned"]),
                "the download has ended",
            )
            expect(page.locator("#events")).to_contain_text("cancelled acme/tiny")
            page.close()
        finally:
            anna.end()


def ask_demo(daemon: Daemon, key: str) -> int:
    headers = {"x-api-key": key}
    body = {"model": "demo", "prompt": "1", "max_tokens": 1}
    url = f"{daemon.url}/v1/completions"
    return httpx.post(url, json=body, headers=headers, timeout=DEADLINE_S).status_code


def test_signed_in_user_manages_models_settings_and_keys_by_keyboard(page: Page) -> None:
    """With the keyboard alone, and with no serious fault for those who cannot see the page."""
    with live_server() as server:
        choices, keys = server.daemon.served_models, server.daemon.api_keys
        server.daemon.other_programs_models = [
            LocalModelView(name=EVIL, program="Ollama", format="GGUF", size=1)
        ]
        page.goto(f"{server.url}#keys")
        expect(page.get_by_role("button", name="Create a key")).to_be_hidden()
        sign_in(page, server.url, TOKEN)
        assert page.url.endswith("#chat")
        page.get_by_role("link", name="Cluster", exact=True).press("Enter")
        page.get_by_role("button", name="Run diagnostics").press("Enter")
        expect(page.locator("#findings")).to_contain_text("a cable helps most")
        check_for_all(page)

        page.get_by_role("link", name="Models", exact=True).press("Enter")
        page.get_by_role("button", name="Settings of demo").press("Enter")
        dialog, settings = page.get_by_role("dialog"), server.daemon.model_settings
        expect(dialog.get_by_label("Temperature")).to_have_attribute("placeholder", "0.6")
        expect(dialog.get_by_role("button", name="Save")).to_be_in_viewport(ratio=1)
        dialog.get_by_label("System prompt").fill(f"\n{EVIL}</textarea>")
        dialog.get_by_label("Stop sequences").fill("\\n\\n\nEND")
        dialog.get_by_label("Aliases").fill("coder, demo")
        page.keyboard.press("Enter")
        expect(dialog.get_by_role("alert")).to_contain_text("already refers to the model")
        dialog.get_by_label("Aliases").fill("coder")
        page.keyboard.press("Enter")
        expect(dialog).to_be_hidden()
        page.get_by_role("button", name="Settings of demo").press("Enter")
        expect(dialog.get_by_label("System prompt")).to_have_value(f"\n{EVIL}</textarea>")
        page.keyboard.press("Escape")
        assert settings.table.for_model(settings.resolve("coder")).stop == ("\n\n", "END")
        page.get_by_role("button", name="Unpin demo").press("Enter")
        expect(page.locator("#toast")).to_contain_text("demo is no longer pinned")
        assert choices.choice.names == ()
        expect(page.locator("#local-models h3")).to_have_text(f"{EVIL} Ollama")
        page.get_by_role("button", name="Pull and pin qwen3:8b").press("Enter")
        expect(page.locator("#toast")).to_contain_text("qwen3:8b is pinned")
        assert choices.choice.names == ("qwen3:8b",)
        page.get_by_label("Search Hugging Face").fill("nonsense")
        page.keyboard.press("Enter")
        expect(page.locator("#search-results")).to_contain_text("needs 512 GiB more memory")
        # Only the model that fits has a button.
        page.locator("#search-results").get_by_role("button").press("Enter")
        expect(page.locator("#toast")).to_contain_text("no such model")
        check_for_all(page)

        page.get_by_role("link", name="API keys").press("Enter")
        page.get_by_label("Name", exact=True).fill(EVIL[:64])
        page.get_by_label("Expires").select_option("in a week")
        page.get_by_label("Allowed model").fill("demo")
        page.keyboard.press("Enter")
        expect(page.locator("#new-key code").filter(has_text="pxd-").first).to_contain_text("pxd-")
        found = keys.find(page.locator("#new-key code").filter(has_text="pxd-").first.inner_text())
        assert found
        assert (found.name, found.models) == (EVIL[:64], ("demo",))
        check_for_all(page)
        page.set_viewport_size({"width": 375, "height": 2000})
        expect(page.get_by_role("button", name="Revoke")).to_be_in_viewport(ratio=1)
        page.once("dialog", lambda dialog: dialog.accept())
        page.get_by_role("button", name="Revoke").press("Enter")
        expect(page.locator("#key-list")).to_contain_text("There are no keys")
        page.close()


def test_guest_can_regenerate_edit_reload_export_and_delete_a_chat(page: Page) -> None:
    """As a guest, who came by a key's link."""
    with live_server(FakeDaemon(http="0.0.0.0:0")) as server:
        made = httpx.post(
            f"{server.url}/cluster/api-keys/create",
            json={"name": "laura"},
            headers={"X-Pxd-Control": TOKEN},
        )
        page.goto(f"{server.url}/#key={made.json()['key']}")
        expect(page.locator("#prompt")).to_be_focused()
        assert page.url == f"{server.url}/#chat"
        expect(page.get_by_role("link", name="API keys")).to_be_hidden()
        page.keyboard.type(f"one {EVIL}")
        page.keyboard.press("Enter")
        expect(page.locator(".assistant .text")).to_have_text(f"one {EVIL}")
        page.get_by_role("button", name="Regenerate").press("Enter")
        expect(page.locator(".versions")).to_contain_text("2 of 2")
        # Sending an edit stops a reply that is still being written.
        expect(page.locator(".assistant[aria-busy=false] .text")).to_have_text(f"one {EVIL}")
        page.get_by_role("button", name="Edit").press("Enter")
        page.get_by_label("Edit your message").fill("two")
        page.keyboard.press("Tab")
        page.keyboard.press("Enter")
        expect(page.locator(".assistant .text")).to_have_text("two")
        page.reload()
        expect(page.locator(".assistant .text")).to_have_text("two")
        with page.expect_download() as download:
            page.get_by_role("button", name="Export").press("Enter")
        assert Path(download.value.path()).read_text().endswith("## You\n\ntwo\n\n## demo\n\ntwo\n")
        page.get_by_role("button", name="Previous version").press("Enter")
        expect(page.locator(".assistant .text")).to_have_text(f"one {EVIL}")
        expect(page).to_have_title(re.compile("^pxd"))
        page.get_by_role("button", name="Delete").press("Enter")
        expect(page.locator("#hello")).to_be_visible()
        page.get_by_role("button", name="Undo").press("Enter")
        expect(page.locator(".user")).to_have_count(1)
        page.close()


def key_in_use(page: Page, link: str) -> str | None:
    """Follow a link from another site, chat, and return the API key that the page sent."""
    page.goto("about:blank")
    page.goto(link)
    expect(page.locator("body")).to_have_class(re.compile("signed|with-key"))
    page.get_by_role("link", name="Chat", exact=True).click()
    page.locator("#prompt").fill("a secret")
    with page.expect_request("**/v1/chat/completions") as sent:
        page.keyboard.press("Enter")
    expect(page.locator("#send")).to_have_text("Send")
    return sent.value.headers.get("x-api-key")


def test_hostile_link_cannot_replace_sign_in_or_valid_api_key(
    page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with live_server(FakeDaemon(http="0.0.0.0:0")) as server:
        laura = make(server, "laura")
        eve = make(server, "eve")
        hostile_links = [f"{server.url}/#signed-in=guessed", f"{server.url}/#key={eve}"]
        assert key_in_use(page, f"{server.url}/#key={laura}") == laura
        assert [key_in_use(page, link) for link in hostile_links] == [laura, laura]

        revoke = f"{server.url}/cluster/api-keys/revoke"
        httpx.post(revoke, json={"name": "laura"}, headers={"X-Pxd-Control": TOKEN})
        renewed = make(server, "laura")
        assert key_in_use(page, f"{server.url}/#key={renewed}") == renewed

        write_daemon_file(tmp_path, server.url)
        opened: list[str] = []
        monkeypatch.setenv("DISPLAY", ":0")
        monkeypatch.setattr(webbrowser, "open", opened.append)
        pxd("open", "--data-dir", str(tmp_path))
        assert [key_in_use(page, link) for link in opened + hostile_links] == [None] * 3
        page.close()


def test_images_are_attached_converted_and_kept(page: Page, tmp_path: Path) -> None:
    for name in ("a.png", "b.bmp"):
        Image.new("RGB", (30, 20), "red").save(tmp_path / name)
    (tmp_path / "c.png").write_text("no image")
    png = (tmp_path / "a.png").read_bytes()
    with live_server() as server:

        def sent(replies: int) -> list[list[bytes]]:
            wait_for(lambda: len(calls) == replies, "it is sent")
            expect(page.locator("#send")).to_have_text("Send")
            return [[image.file for image in each.images] for each in calls[-1][1]]

        calls, models = server.daemon.ingress.calls, server.daemon.cluster.models
        page.set_viewport_size({"width": 375, "height": 500})
        page.goto(server.url)
        expect(page.locator("#prompt")).to_be_editable()
        page.locator("#files").set_input_files(sorted(tmp_path.glob("?.*")))
        expect(page.locator("#ask")).to_contain_text("c.png is not attached")
        page.keyboard.type("one")
        page.keyboard.press("Enter")
        expect(page.locator("#toast")).to_contain_text("Not sent: demo cannot see images")
        models[0] = msgspec.structs.replace(models[0], capabilities=["completion", "vision"])
        server.daemon.cluster = msgspec.structs.replace(server.daemon.cluster, hints=["changed"])
        expect(page.locator("#model")).to_contain_text("demo (vision)")
        page.keyboard.press("Enter")
        [[same, converted]] = sent(1)
        assert (same, Image.open(io.BytesIO(converted)).format) == (png, "JPEG")
        page.reload()
        page.get_by_role("button", name="Edit").press("Enter")
        page.get_by_role("button", name="Remove b.bmp").press("Enter")
        check_for_all(page)
        page.locator(".edit").get_by_role("button", name="Send").press("Enter")
        assert sent(2) == [[png]]
        page.evaluate("() => { IDBObjectStore.prototype.put = () => { throw new Error('full') } }")
        page.locator("#files").set_input_files(tmp_path / "a.png")
        page.keyboard.type("two")
        page.keyboard.press("Enter")
        assert sent(3) == [[png], [], [png]]
        expect(page.locator("#toast")).to_contain_text("no room for a.png")
        expect(page.locator(".assistant .foot").last).to_be_in_viewport()
        page.reload()
        expect(page.locator(".user").last).to_contain_text("a.png is no longer storedtwo")
        page.close()


@pytest.fixture(params=["desktop", "guest-on-phone"])
def daemon(page: Page, request: pytest.FixtureRequest) -> Iterator[FakeDaemon]:
    """A daemon whose chat is open in `page`."""
    is_guest = request.param == "guest-on-phone"
    with live_server(FakeDaemon(http="0.0.0.0:0") if is_guest else FakeDaemon()) as server:
        if is_guest:
            page.set_viewport_size({"width": 375, "height": 667})
        page.goto(f"{server.url}/#key={make(server, 'laura')}" if is_guest else server.url)
        expect(page.locator("#model")).to_have_value("demo")
        yield server.daemon
        page.context.close()


def test_conversation_syncs_across_tabs_without_losing_messages(
    page: Page, daemon: FakeDaemon
) -> None:
    chat(page, "one")
    second = open_tab(page)
    stale = open_tab(page, "addEventListener('storage', event => event.stopImmediatePropagation())")
    chat(second, "two")
    expect(page.locator(".assistant .text")).to_have_text(["one", "two"])
    chat(page, "three")
    assert last_prompt(daemon.ingress) == ["one", "one", "two", "two", "three"]
    chat(stale, "four")
    page.reload()
    expect(page.locator(".user .text")).to_have_text(["one", "four"])
    page.get_by_role("button", name="Previous version").click()
    expect(page.locator(".user .text")).to_have_text(["one", "two", "three"])
    page.get_by_role("button", name="Delete").click()
    expect(second.locator("#hello")).to_be_visible()
    assert "three" not in page.evaluate("JSON.stringify(localStorage)")
    page.get_by_role("button", name="Undo").click()
    second.locator("#chats button").click()
    expect(second.locator(".assistant .text")).to_have_text(["one", "two", "three"])


def test_refused_message_returns_to_the_input_box(page: Page, daemon: FakeDaemon) -> None:
    chat(page, "one")
    daemon.ingress.refusals += [ContextExceeded(3000, 2048, "", "messages")] * 2
    page.locator("#files").set_input_files(__file__)
    send(page, "too long")
    expect(page.locator("#refusal")).to_contain_text("3,000 tokens")
    expect(page.locator("#refusal")).not_to_contain_text("new conversation")
    check_for_all(page)
    page.reload()
    expect(page.locator("#prompt")).to_have_value("too long")
    expect(page.locator(".user")).to_have_count(1)
    page.get_by_role("button", name="Remove test_browser.py").click()

    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Edit your message").fill("longer")
    page.locator(".edit").get_by_role("button", name="Send").click()
    expect(page.locator("#refusal")).to_contain_text("Not sent")
    expect(page.get_by_label("Edit your message")).to_have_value("longer")
    chat(page, "two")
    assert last_prompt(daemon.ingress) == ["one", "one", "two"]
    expect(page.locator("#refusal")).to_be_empty()


def test_reply_continues_after_a_reload(page: Page, daemon: FakeDaemon) -> None:
    daemon.ingress.scripts += [[Delta("Once upon", 2), trio.Event()], [Delta(" a time", 2, "stop")]]
    send(page, "A story")
    # The reply is stored even if its tab gets no chance to say goodbye.
    expect(open_tab(page).locator(".assistant .text")).to_have_text("Once upon")
    page.reload()
    expect(page.get_by_role("button", name="Regenerate")).to_be_visible()
    expect(page.locator(".assistant")).not_to_contain_text("connection")
    page.get_by_role("button", name="Continue").click()
    expect(page.locator(".assistant[aria-busy=false] .text")).to_have_text("Once upon a time")
    assert last_prompt(daemon.ingress) == ["A story", "Once upon"]
    expect(page.get_by_role("button", name="Continue")).to_be_hidden()


@pytest.mark.parametrize("daemon", ["desktop"], indirect=True)
def test_legacy_stored_chat_loads_and_omits_refused_turn_from_prompt(
    page: Page, daemon: FakeDaemon
) -> None:
    turns = [
        {"role": "user", "text": "one", "parent": -1},
        {"role": "assistant", "text": "1", "reasoning": "", "end": "stop", "parent": 0},
        {"role": "user", "text": "long", "parent": 1},
        {"role": "assistant", "text": "", "reasoning": "", "error": "too long", "parent": 2},
    ]
    stored = {"id": "a", "title": "one", "changed": 1, "settings": {}, "turns": turns, "last": 3}
    page.evaluate("json => localStorage.setItem('pxd.chat.a', json)", json.dumps(stored))
    page.reload()
    expect(page.locator(".user")).to_have_count(2)
    chat(page, "two")
    assert last_prompt(daemon.ingress) == ["one", "1", "two"]
    page.reload()
    expect(page.locator(".user .text")).to_have_text(["one", "long", "two"])


def test_chat_sets_thinking_shows_context_use_and_can_be_renamed_and_searched(
    page: Page, daemon: FakeDaemon
) -> None:
    expect(page.get_by_label("Thinking")).to_be_hidden()
    thinker = msgspec.structs.replace(daemon.cluster.models[0], capabilities=["thinking"])
    daemon.cluster = msgspec.structs.replace(daemon.cluster, models=[thinker])
    page.get_by_label("Thinking").select_option("off")
    settings_position = page.locator("#tune").bounding_box()
    chat(page, "trams of Lisbon")
    assert page.locator("#tune").bounding_box() == settings_position
    expect(page.locator("#context")).to_contain_text("7 of 2,048 tokens")
    expect(page.locator("#context")).to_be_in_viewport(ratio=1)
    page.once("dialog", lambda dialog: dialog.accept("Holiday"))
    page.get_by_role("button", name="Rename").click()
    page.locator("[data-new]:visible").click()
    expect(page.locator("#context")).to_be_hidden()
    chat(page, "taxes")
    options = [generation.template_options for _, _, generation in daemon.ingress.calls]
    assert [option.get("enable_thinking") for option in options] == [False, None]

    page.reload()
    expect(page.locator("#chats li")).to_have_text(["taxes", "Holiday"])
    if page.locator("#menu").is_visible():
        page.locator("#menu").click()
    page.get_by_label("Search conversations").fill("Porto")
    expect(page.get_by_text("No conversation matches")).to_be_visible()
    page.get_by_label("Search conversations").fill("lisbon HOLI")
    page.locator("#chats button").click()
    expect(page.get_by_label("Thinking")).to_have_value("off")
    check_for_all(page)


def test_text_and_pdf_attachments_are_inlined_and_unreadable_ones_refused(
    page: Page, daemon: FakeDaemon, tmp_path: Path
) -> None:
    (tmp_path / "notes.md").write_text("Grüße\r\n```\r\n", "utf-16")
    (tmp_path / "old.csv").write_text("Name;Straße\nJürgen Müller;Schöne Aussicht", "cp1252")
    (tmp_path / "program").write_bytes(b"\x7fELF\0")
    (tmp_path / "long.log").write_text("€" * 200_000, "utf-8")
    Image.new("RGB", (30, 20)).save(tmp_path / "scan.pdf")
    printer = page.context.new_page()
    printer.set_content("The rent is 740 €.")
    printer.pdf(path=tmp_path / "lease.pdf")
    for name, reason in (("program", "Only images, PDFs"), ("long.log", "at most 512 KiB")):
        page.locator("#files").set_input_files(tmp_path / name)
        expect(page.locator("#ask")).to_contain_text(reason)

    page.locator("#files").set_input_files(tmp_path / "old.csv")
    expect(page.locator("#ask .tray")).to_contain_text("2 lines · read as Windows-1252")
    page.locator("#ask .tray").get_by_role("button", name="Remove").click()

    # A message that waits for its file is not sent without it.
    uploads = []
    page.route("**/page/pdf", lambda route: uploads.append(route), times=1)
    with page.expect_request("**/page/pdf"):
        page.locator("#files").set_input_files(tmp_path / "scan.pdf")
    send(page, "What is this?")
    uploads[0].continue_()
    expect(page.locator("#ask")).to_contain_text("probably a scan")
    expect(page.locator("#prompt")).to_have_value("What is this?")

    page.locator("#files").set_input_files([tmp_path / "notes.md", tmp_path / "lease.pdf"])
    extracted = page.get_by_label("Text of lease.pdf")
    expect(extracted).to_have_value("[Page 1]\nThe rent is 740 €.\n\n")
    expect(page.locator("#ask .tray")).to_contain_text("no drawings, such as drawn ticks")
    check_for_all(page)
    extracted.fill("[Page 1]\nThe rent is 750 €.")
    chat(page, "Translate")
    page.reload()
    with page.expect_popup() as opened:
        page.locator(".user .file", has_text="lease.pdf").click()
    expect(opened.value.locator("body")).to_contain_text("750 €")
    opened.value.close()
    expect(page.locator(".user .file")).to_contain_text(["notes.md", "only the text is read"])
    expect(page.locator(".user")).not_to_contain_text("Grüße")
    check_for_all(page)
    chat(page, "Thanks")
    assert last_prompt(daemon.ingress)[0] == (
        "notes.md:\n````\nGrüße\n```\n````\n\n"
        "lease.pdf:\n```\n[Page 1]\nThe rent is 750 €.\n```\n\nTranslate"
    )


def test_stream_error_below_a_reply_scrolls_into_view(page: Page) -> None:
    error = json.dumps({"error": {"message": "laptop is offline. " * 30}})
    delta = json.dumps({"choices": [{"delta": {"content": "Well"}}]})
    events = f"data: {delta}\n\ndata: {error}\n\n"
    with live_server() as server:
        page.route("**/chat/completions", lambda route: route.fulfill(body=events))
        page.goto(f"{server.url}#chat")
        page.locator("#prompt").fill("line\n" * 60)
        page.keyboard.press("Enter")
        expect(page.locator(".foot strong")).to_be_in_viewport(ratio=1)
        page.close()


def test_buttons_do_not_cut_the_models_name_on_a_phone(page: Page) -> None:
    daemon = FakeDaemon()
    models = daemon.cluster.models
    models[0] = msgspec.structs.replace(models[0], name="SmolLM2-360M-Q8_0")
    with live_server(daemon) as server:
        page.route("**/chat/completions", lambda route: route.fulfill(body="data: [DONE]\n\n"))
        page.goto(server.url)
        page.locator("#prompt").fill("hello")
        page.keyboard.press("Enter")
        expect(page.get_by_role("button", name="Export")).to_be_enabled()
        full_width = page.locator("#model").evaluate("select => select.offsetWidth")
        page.set_viewport_size({"width": 390, "height": 800})
        assert page.locator("#model").evaluate("select => select.offsetWidth") == full_width
        page.close()


def test_recommendations_show_a_placeholder_then_an_error_if_the_fetch_fails(page: Page) -> None:
    with live_server() as server:
        sign_in(page, server.url, TOKEN)
        expect(page.locator("#recommendations")).to_contain_text("Checking which models fit")
        page.route("**/recommendations", lambda route: route.fulfill(status=400))
        page.get_by_role("link", name="Models", exact=True).click()
        expect(page.locator("#recommendations")).to_contain_text("The check failed")
        page.close()


def test_html_in_node_names_and_events_is_shown_as_text(page: Page) -> None:
    daemon = FakeDaemon()
    daemon.cluster.hints.append(EVIL)
    with live_server(daemon) as server:
        page.goto(f"{server.url}#cluster")
        daemon.cluster.nodes[0] = msgspec.structs.replace(daemon.cluster.nodes[0], name=EVIL)
        expect(page.locator(".machines")).to_contain_text("<img src=x")
        event = Event(at=1e9, kind="died", nodes={"gone": EVIL}, reason=f"`{EVIL}`")
        daemon.cluster = msgspec.structs.replace(daemon.cluster, events=[event])
        expect(page.locator("#events")).to_contain_text(f"{EVIL} went offline")
        expect(page.locator("#events code")).to_have_text(EVIL)
        daemon.cluster = msgspec.structs.replace(daemon.cluster, hints=[])
        expect(page.locator(".problems")).to_be_hidden()
        expect(page).to_have_title(re.compile("^pxd"))
        page.close()

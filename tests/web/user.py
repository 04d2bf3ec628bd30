"""What a user does on the page, for the tests in a real browser."""

import re

import httpx
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect

from tests.api.fakes import FakeIngress


def sign_in(page: Page, url: str, token: str) -> None:
    headers = {"X-Pxd-Control": token}
    path = httpx.post(f"{url}/cluster/sign-in", json={}, headers=headers).json()["path"]
    page.goto(f"{url}{path}")
    expect(page.locator("body")).to_have_class(re.compile("signed"))


def check_for_all(page: Page) -> None:
    # It covers what lies below it.
    page.locator("#toast").evaluate("toast => toast.replaceChildren()")
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        faults = Axe().run(page).response["violations"]
        serious = [
            (each["id"], node["html"], node["failureSummary"])
            for each in faults
            if each["impact"] in ("serious", "critical")
            for node in each["nodes"]
        ]
        assert serious == []


def send(page: Page, text: str) -> None:
    page.locator("#prompt").fill(text)
    page.locator("#prompt").press("Enter")


def chat(page: Page, text: str) -> None:
    """Send a message, and wait for its echo."""
    send(page, text)
    expect(page.locator(".assistant[aria-busy=false] .text").last).to_contain_text(text)


def last_prompt(ingress: FakeIngress) -> list[str]:
    return [message.content for message in ingress.calls[-1][1]]


def open_tab(page: Page, script: str = "") -> Page:
    tab = page.context.new_page()
    tab.add_init_script(script)
    tab.goto(page.url)
    expect(tab.locator("#model")).to_have_value("demo")
    return tab

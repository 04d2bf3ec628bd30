"""Fixtures for the tests that drive the page in a real browser."""

import re
from collections.abc import Iterator

import pytest

from tests.e2e.daemons import DEADLINE_S
from tests.web.chromium import CHROMIUM, QUIET


@pytest.fixture(scope="module")
def browser() -> Iterator:
    if CHROMIUM is None:
        pytest.skip("no browser on the PATH: install chromium")
    sync_api = pytest.importorskip("playwright.sync_api")
    sync_api.expect.set_options(timeout=DEADLINE_S * 1000)
    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET)
        yield browser
        browser.close()


@pytest.fixture
def page(browser) -> Iterator:
    """A tab in which no script fails, nothing is forbidden, and nothing comes from elsewhere.

    Close it before the server ends, since it goes on asking.
    """
    faults: list[str] = []
    hosts: set[str] = set()
    with browser.new_context() as tabs:
        tabs.set_default_timeout(DEADLINE_S * 1000)
        tabs.on("weberror", lambda fault: faults.append(str(fault.error)))
        tabs.on("console", lambda said: said.type == "error" and faults.append(said.text))
        tabs.on("request", lambda request: hosts.add(request.url.split("/")[2].split(":")[0]))
        yield tabs.new_page()
    # The browser also notes what the node refused, and the connections that a test has cut.
    expected = re.compile("status of 40[0139]|ERR_CONNECTION_RESET")
    assert [fault for fault in faults if not expected.search(fault)] == []
    assert hosts <= {"127.0.0.1", ""}  # The file of `pxd open` has no host.

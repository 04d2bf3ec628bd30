"""Signs a browser in, as `pxd open` does."""

import httpx

from tests.api.fakes import TOKEN, LiveServer

PAGE = {"accept": "text/html"}


def link(server: LiveServer) -> str:
    headers = {"X-Pxd-Control": TOKEN}
    answer = httpx.post(f"{server.url}/cluster/sign-in", json={}, headers=headers)
    return server.url + answer.json()["path"]


def enter(url: str) -> tuple[httpx.Client, httpx.Response]:
    """A browser that opened the link, which sends the page's key from then on."""
    browser = httpx.Client(headers=PAGE)
    answer = browser.get(url)
    browser.headers["X-Pxd-Page"] = answer.headers.get("location", "").partition("=")[2]
    return browser, answer

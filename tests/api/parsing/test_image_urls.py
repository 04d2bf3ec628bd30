"""A client cannot reach private addresses through a node that fetches images."""

import socket
from functools import partial
from ipaddress import ip_address, ip_network

import pytest
import trio

from pxd.api.parsing import image_urls
from pxd.api.parsing.attachments import UnreachableAttachment, UnusableAttachment
from pxd.api.parsing.image_urls import ImageFetcher, is_public, list_local_networks

PRIVATE = """0.0.0.0 10.0.0.1 100.64.0.1 127.0.0.1 169.254.169.254 172.16.0.1 192.0.0.192
192.168.1.1 198.18.0.1 224.0.0.1 240.0.0.1 255.255.255.255 :: ::1 ::10.0.0.1 ::ffff:127.0.0.1
64:ff9b::10.0.0.1 64:ff9b:1::1 2001::1 2001:db8::1 2002:a00:1:: fd00::1 fe80::1%lo fec0::1
ff0e::1"""


def test_is_public_rejects_private_reserved_and_local_addresses() -> None:
    assert [each for each in PRIVATE.split() if is_public(ip_address(each))] == []
    for address in ("8.8.8.8", "64:ff9b::8.8.8.8", "2a00:1450::1"):
        assert is_public(ip_address(address))
    assert not is_public(ip_address("2a00:1450::1"), [ip_network("2a00:1450::/64")])
    assert ip_network("127.0.0.0/8") in list_local_networks()


class Site:
    """A server at 127.0.0.1, which counts as public. Its name means that only once."""

    def __init__(self) -> None:
        self.url, self.requests, self.answers = "", list[bytes](), list[bytes]()
        self._hosts = ["127.0.0.1"]

    async def serve(self, stream: trio.SocketStream) -> None:
        self.requests.append(await stream.receive_some())
        if not self.answers:
            await trio.sleep_forever()
        await stream.send_all(b"HTTP/1.1 " + self.answers.pop(0))

    async def getaddrinfo(self, _: bytes, port: int, *__: int) -> list[tuple[object, ...]]:
        address = self._hosts.pop() if self._hosts else "10.0.0.1"
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port))]


@pytest.fixture
async def site(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site()
    [listener] = await nursery.start(partial(trio.serve_tcp, site.serve, 0, host="127.0.0.1"))
    site.url = f"http://images.example:{listener.socket.getsockname()[1]}/a.png"
    monkeypatch.setattr(image_urls, "is_public", lambda address, _: str(address) == "127.0.0.1")
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    trio.socket.set_custom_hostname_resolver(site)
    return site


async def test_an_image_is_fetched_once_from_the_address_that_was_checked(site: Site) -> None:
    held: list[int] = []
    fetcher, direct = (
        ImageFetcher(held.append, is_enabled=True),
        site.url.replace("images.example", "127.0.0.1"),
    )
    site.answers += [f"302 Found\r\nlocation: {direct}\r\n\r\n".encode(), b"200 OK\r\n\r\nfile"]
    assert [await fetcher.fetch(site.url) for _ in range(2)] == [b"file"] * 2
    assert b"host: images.example:" in site.requests[0].lower()
    assert (len(site.requests), sum(held)) == (2, 4)


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (b"302 Found\r\nlocation: /again\r\n\r\n", "not a public"),
        (b"302 Found\r\nlocation: http://[::1]/\r\n\r\n", "not a public"),
        (b"302 Found\r\nlocation: file:///etc/passwd\r\n\r\n", "http or https"),
        (b"302 Found\r\nlocation: http://a:b@127.0.0.1/\r\n\r\n", "password"),
        (b"302 Found\r\nlocation: http://127.0.0.1:99999/\r\n\r\n", "not valid"),
        (b"404 Not Found\r\n\r\n", "404"),
        (b"200 OK\r\ncontent-encoding: gzip\r\n\r\n", "compressed"),
        (b"200 OK\r\ncontent-length: 9\r\n\r\nhalf", "invalid response"),
        (b"200 OK\r\n\r\n" + b"x" * 101, "at most"),
    ],
)
async def test_fetch_refuses_unsafe_redirects_and_bad_responses(
    site: Site, monkeypatch: pytest.MonkeyPatch, answer: bytes, words: str
) -> None:
    monkeypatch.setattr(image_urls, "MAX_DOWNLOADED", 100)
    site.answers.append(answer)
    with pytest.raises(UnusableAttachment, match=words):
        await ImageFetcher(lambda _: None, is_enabled=True).fetch(site.url)
    assert len(site.requests) == 1


@pytest.mark.parametrize(("status", "may_pass"), [(404, False), (429, True), (503, True)])
async def test_a_servers_trouble_is_not_blamed_on_the_request(
    site: Site, status: int, may_pass: bool
) -> None:
    site.answers.append(b"%d No\r\n\r\n" % status)
    with pytest.raises(UnusableAttachment) as failure:
        await ImageFetcher(lambda _: None, is_enabled=True).fetch(site.url)
    assert isinstance(failure.value, UnreachableAttachment) == may_pass


async def test_fetch_times_out_on_a_silent_server(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image_urls, "DOWNLOAD_TIMEOUT_S", 0.05)
    with pytest.raises(UnusableAttachment, match="too long"):
        await ImageFetcher(lambda _: None, is_enabled=True).fetch(site.url)

"""What a PDF's text becomes, which PDFs are refused, and that a hostile one fails alone."""

import io

import psutil
import pytest
import trio
from pypdf import PdfWriter
from pypdf.generic import ContentStream, DictionaryObject, NameObject

from pxd.web import pdf_process
from pxd.web.pdf_process import MAX_WORKERS, PdfError, PdfExtractor, PdfText
from pxd.web.pdf_worker import extract_text

HELLO = b"BT /F 12 Tf (Hello) Tj ET"
RESOURCES = b"<</Font <</F <</Type /Font /Subtype /Type1 /BaseFont /Helvetica>> >> >>"


def make_pdf(*contents: bytes, password: str | None = None) -> bytes:
    """Return a PDF with a page for each content stream."""
    writer = PdfWriter()
    for content in contents:
        page = writer.add_blank_page(100, 100)
        resources = DictionaryObject.read_from_stream(io.BytesIO(RESOURCES), None)
        page[NameObject("/Resources")] = resources
        stream = ContentStream(None, None)
        stream.set_data(content)
        page.replace_contents(stream.flate_encode())
    if password is not None:
        writer.encrypt(password, "owner", algorithm="AES-128")
    file = io.BytesIO()
    writer.write(file)
    return file.getvalue()


def make_bomb() -> bytes:
    return make_pdf(b"BT (a) Tj ET " * 4_000_000)


@pytest.mark.parametrize("password", [None, ""], ids=["plain", "opens-without-password"])
def test_pages_without_text_are_reported(password: str | None) -> None:
    expected = PdfText("[Page 1]\nHello\n\n[Page 2]\n(no text)\n\n", 2, 1)
    assert extract_text(make_pdf(HELLO, b"", password=password)) == expected


@pytest.mark.parametrize(
    ("pdf", "reason"),
    [
        pytest.param(b"", "damaged", id="empty"),
        pytest.param(make_pdf(HELLO)[:300], "damaged", id="truncated"),
        pytest.param(make_pdf(HELLO).replace(b"/Count 1", b"/Count 2"), "damaged", id="lost-page"),
        pytest.param(make_pdf(HELLO, password="secret"), "password", id="encrypted"),
        pytest.param(make_pdf(b""), "scan", id="no-text"),
        pytest.param(make_pdf(HELLO.replace(b"Hello", b"a" * 530_000)), "512 KiB", id="long"),
    ],
)
def test_unreadable_pdf_is_refused(pdf: bytes, reason: str) -> None:
    with pytest.raises(PdfError, match=reason):
        extract_text(pdf)


def test_corrupt_page_is_refused_instead_of_salvaged() -> None:
    pdf = make_pdf(HELLO, HELLO)
    for offset in range(pdf.index(b"stream\n") + 7, pdf.index(b"\nendstream")):
        corrupt = bytearray(pdf)
        corrupt[offset] ^= 1
        with pytest.raises(PdfError, match="damaged"):
            extract_text(bytes(corrupt))


@pytest.mark.slow
@pytest.mark.parametrize(("cpu_s", "memory_mib"), [(1, 4096), (3600, 150)], ids=["time", "memory"])
async def test_worker_is_killed_at_its_limits(
    cpu_s: int, memory_mib: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pdf_process, "CPU_LIMIT_S", cpu_s)
    monkeypatch.setattr(pdf_process, "MAX_MEMORY_BYTES", memory_mib << 20)
    with pytest.raises(PdfError, match="too much time or memory"):
        await PdfExtractor().extract(make_bomb(), "eve")


@pytest.mark.slow
async def test_pdf_bombs_do_not_block_other_callers_or_leak_processes() -> None:
    children = set(psutil.Process().children())
    extractor = PdfExtractor()
    bomb = make_bomb()
    async with trio.open_nursery() as nursery:
        for _ in range(MAX_WORKERS):
            nursery.start_soon(extractor.extract, bomb, "eve")
        await trio.testing.wait_all_tasks_blocked()
        assert "Hello" in (await extractor.extract(make_pdf(HELLO), "laura")).text
        nursery.cancel_scope.cancel()
    assert set(psutil.Process().children()) <= children

"""What a PDF's text becomes, which PDFs are refused, and that a hostile one fails alone."""

import io
import re

import psutil
import pytest
import trio
from fontTools.fontBuilder import FontBuilder
from fontTools.misc.psCharStrings import T2CharString
from pypdf import PdfWriter
from pypdf.generic import ArrayObject, ContentStream, DictionaryObject, NameObject

from pxd.web import pdf_process
from pxd.web.pdf_layout import lay_out
from pxd.web.pdf_process import MAX_WORKERS, PdfError, PdfExtractor, PdfText
from pxd.web.pdf_words import Word
from pxd.web.pdf_worker import extract_text

HELLO = b"BT /F 12 Tf (Hello) Tj ET"
RESOURCES = b"<</Font <</F <</Type /Font /Subtype /Type1 /BaseFont /Helvetica>> >> >>"


def make_pdf(*contents: bytes, password: str | None = None, annotations: bytes = b"") -> bytes:
    """Return a PDF with a page for each content stream."""
    writer = PdfWriter()
    for content in contents:
        page = writer.add_blank_page(100, 100)
        resources = DictionaryObject.read_from_stream(io.BytesIO(RESOURCES), None)
        page[NameObject("/Resources")] = resources
        page[NameObject("/Annots")] = ArrayObject.read_from_stream(
            io.BytesIO(b"[%b]" % annotations), None
        )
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


@pytest.mark.slow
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


def draw(*texts: tuple[float, float, str], size: int = 12) -> bytes:
    """Return a content stream that prints each (x, y, text)."""
    return "".join(f"BT /F {size} Tf {x} {y} Td ({text}) Tj ET\n" for x, y, text in texts).encode()


def read_lines(content: bytes, annotations: bytes = b"") -> list[str]:
    return extract_text(make_pdf(content, annotations=annotations)).text.splitlines()[1:-1]


WIDGET = b"/Subtype /Widget "
RADIO = WIDGET + b"/Parent <</T (pay) /FT /Btn /Ff 32768 /V /1 /Opt [(cash) (card)]>> "


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (WIDGET + b"/FT /Tx /T (f1) /TU (Name) /V (J\xfcrgen)", "[Name: Jürgen]"),
        (WIDGET + b"/Parent <</FT /Tx /T (sum) /V (12.50)>>", "[12.50]"),
        (WIDGET + b"/FT /Tx /T (f1) /V (1 Main St\\rParis)", "[1 Main St ¶ Paris]"),
        (WIDGET + b"/FT /Btn /T (paid) /V /Yes /AS /Yes", "[x]"),
        (WIDGET + b"/FT /Btn /T (paid)", "[ ]"),
        (RADIO + b"/AS /1", "[x: card]"),
        (RADIO + b"/AS /Off", "[ ]"),
        (WIDGET + b"/FT /Ch /T (in) /V [(d) (UK)] /Opt [[(d) (Peru)] (UK)]", "[Peru, UK]"),
        (WIDGET + b"/FT /Tx /T (blank) /V null", ""),
        (WIDGET + b"/FT /Tx /T (hidden) /V (x) /F 2", ""),
        (WIDGET + b"/FT /Tx /T (password) /V (x) /Ff 8192", ""),
        (b"/Subtype /FreeText /Contents (Paid in May)", "[Paid in May]"),
    ],
)
def test_text_has_what_a_viewer_shows_of_annotations(entries: bytes, expected: str) -> None:
    lines = read_lines(draw((70, 700, "Age:")), b"null <</Rect [98 695 300 715] %b>>" % entries)
    assert lines == [f"Age: {expected}".strip()]


def field(x: float, y: float, value: str, width: float = 200) -> bytes:
    rectangle = f"/Rect [{x} {y} {x + width} {y + 12}]"
    kind = f"/FT /Btn /AS {value}" if value.startswith("/") else f"/FT /Tx /V ({value})"
    return f"<</Subtype /Widget /T (f1) {rectangle} {kind}>> ".encode()


def test_ticks_stand_beside_labels_to_their_left_and_in_the_row_of_their_question() -> None:
    printed = b"".join(
        draw((50, y, question), (250, y, "Yes"), (305, y, "No"))
        for y, question in ((760, "Allergic?"), (745, "Smoker?"))
    )
    ticks = ((274, 758, "/Yes"), (324, 758, "/Off"), (274, 743, "/Off"), (324, 743, "/Yes"))
    lines = read_lines(printed, b"".join(field(*tick, width=12) for tick in ticks))
    assert [re.split(" {3,}", line) for line in lines] == [
        ["Allergic?", "Yes [x]", "No [ ]"],
        ["Smoker?", "Yes [ ]", "No [x]"],
    ]


@pytest.mark.parametrize(
    "row", [b"(Smoker?        Yes        No) Tj", b"[(Smoker?) -2224 (Y) (es) -2224 (No)] TJ"]
)
def test_ticks_stand_before_labels_to_their_right_within_one_piece_of_text(row: bytes) -> None:
    # In Helvetica, "Yes" begins at 125 and "No" at 172.
    ticks = field(110, 758, "/Off", 11) + field(158, 758, "/Yes", 11)
    [line] = read_lines(b"BT /F 12 Tf 50 760 Td %b ET" % row, ticks)
    assert re.split(" {3,}", line) == ["Smoker?", "[ ] Yes", "[x] No"]


def test_values_stand_below_their_labels_also_beside_a_blank_field() -> None:
    printed = draw((50, 762, "Income"), (300, 762, "Debts"), (50, 722, "Rent"), size=8)
    printed += draw((300, 722, "Savings"), size=8)
    values = field(50, 744, "4200") + field(300, 744, "350") + field(300, 704, "9000")
    first, second, third, fourth = read_lines(printed, values + field(50, 704, ""))
    assert (second.index("[4200]"), second.index("[350]")) == (0, first.index("Debts"))
    assert (fourth.strip(), fourth.index("[")) == ("[9000]", third.index("Savings"))


def test_form_on_a_rotated_page_is_read_as_it_is_shown() -> None:
    printed = b"BT /F 12 Tf 0 1 -1 0 60 50 Tm (Name:) Tj ET"
    value = b"<</Subtype /Widget /FT /Tx /V (Ann) /Rect [50 90 64 290]>>"
    writer = PdfWriter(io.BytesIO(make_pdf(printed, annotations=value)))
    writer.pages[0].rotate(90)
    writer.write(file := io.BytesIO())
    assert extract_text(file.getvalue()).text.splitlines()[1].split() == ["Name:", "[Ann]"]


def test_large_and_rotated_words_join_neither_rows_nor_each_other() -> None:
    printed = draw((50, 700, "Smoker?"), (50, 686, "Diabetic?"), size=10)
    printed += draw((400, 702, "2024"), size=28)
    printed += b"BT /F 9 Tf 0 1 -1 0 20 20 Tm (Dose 1) Tj 0 -12 Td (2 weeks) Tj ET"
    lines = read_lines(printed, field(110, 698, "/Yes", 11) + field(110, 684, "/Off", 11))
    expected = ["Smoker? [x] 2024", "Diabetic? [ ]", "Dose 1", "2 weeks"]
    assert [" ".join(line.split()) for line in lines] == expected


def test_only_the_radio_button_with_the_groups_value_is_ticked_and_a_scan_names_it() -> None:
    buttons = b"".join(
        b"<</Subtype /Widget /Parent <</T (smoker) /FT /Btn /V /No>> /AP <</N <</%b 1>> >> "
        b"/Rect [%d 698 %d 709]>>" % (state, x, x + 11)
        for state, x in ((b"Yes", 50), (b"No", 300))
    )
    assert re.split(" {3,}", read_lines(b"", buttons)[1]) == ["[smoker:  ]", "[smoker: x: No]"]


def test_signature_leaves_an_article_in_its_order() -> None:
    lines = [f"this is line {number} of the contract" for number in range(20)]
    article = [(70 + 250 * (n // 10), 700 - 14 * (n % 10), line) for n, line in enumerate(lines)]
    signature = b"<</Subtype /Widget /FT /Sig /V <</Name (A)>> /Rect [70 99 200 120]>>"
    assert read_lines(draw(*article), signature) == [*lines[:10], "[Signed]", *lines[10:]]


def test_fields_on_a_scan_have_their_names_and_the_page_counts_as_unread() -> None:
    read = extract_text(make_pdf(b"", annotations=field(50, 700, "Ann")))
    assert read == PdfText("[Page 1]\n(no text)\n[f1: Ann]\n\n", 1, 1)


def test_comment_stands_in_the_row_that_it_is_on() -> None:
    comment = b"<</Subtype /Text /Contents (Too high) /Rect [120 695 140 715]>>"
    lines = read_lines(draw((70, 700, "Rent 800"), (70, 680, "Food 90")), comment)
    assert lines == ["Rent 800 [Comment: Too high]", "Food 90"]


@pytest.mark.slow
async def test_sandbox_reads_the_symbols_of_an_embedded_font_without_a_unicode_map() -> None:
    names = ["x", "lessequal", "minus", "five", "alpha"]
    builder = FontBuilder(1000, isTTF=False)
    builder.setupGlyphOrder([".notdef", *names])
    glyphs = {name: T2CharString(program=["endchar"]) for name in [".notdef", *names]}
    builder.setupCFF("Symbols", {}, glyphs, {})
    table = builder.font["CFF "]
    table.cff[0].Encoding = [".notdef", *names] + [".notdef"] * 250
    writer = PdfWriter(io.BytesIO(make_pdf(b"BT /F 12 Tf <0102030405> Tj ET")))
    program = ContentStream(None, None)
    program.set_data(table.compile(builder.font))
    program[NameObject("/Subtype")] = NameObject("/Type1C")
    descriptor = DictionaryObject({NameObject("/FontFile3"): writer._add_object(program)})
    font = writer.pages[0]["/Resources"]["/Font"]["/F"]
    font[NameObject("/BaseFont")] = NameObject("/Symbols")
    font[NameObject("/FontDescriptor")] = descriptor
    writer.write(file := io.BytesIO())
    read = await PdfExtractor().extract(file.getvalue(), "laura")
    assert "x≤\N{MINUS SIGN}5\N{GREEK SMALL LETTER ALPHA}" in read.text


@pytest.mark.parametrize(
    "stamp", [b"", b"BT /F 12 Tf 0 1 -1 0 20 20 Tm (COPY) Tj ET"], ids=["plain", "rotated-stamp"]
)
def test_amounts_stand_below_their_headings(stamp: bytes) -> None:
    table = draw(
        *((70, 750, "Text"), (300, 750, "Debit"), (420, 750, "Credit")),
        *((70, 730, "Rent"), (300, 730, "800.00")),
        *((70, 710, "Wages"), (420, 710, "120.00")),
    )
    header, rent, wages, *rest = read_lines(table + stamp)
    assert rent.index("800.00") == header.index("Debit")
    assert wages.index("120.00") == header.index("Credit")
    assert rest == (["COPY"] if stamp else [])


@pytest.mark.parametrize("shift", [0, 7], ids=["same-baselines", "shifted-baselines"])
def test_article_is_read_column_by_column(shift: int) -> None:
    lines = [f"this is line {number} of the article" for number in range(20)]
    article = [
        (70 + 250 * (number // 10), 700 - 14 * (number % 10) - shift * (number // 10), line)
        for number, line in enumerate(lines)
    ]
    assert read_lines(draw(*article)) == lines


def test_article_keeps_its_order_between_a_title_and_a_footer() -> None:
    lines = [f"this is line {number} of the article" for number in range(18)]
    article = [(70 + 170 * (n // 6), 700 - 14 * (n % 6), line) for n, line in enumerate(lines)]
    title = (70, 730, "A title that is so long that it spans all three of the columns below it")
    assert read_lines(draw(title, *article, (70, 90, "Page 1"))) == [title[2], *lines, "Page 1"]


@pytest.mark.parametrize("num_lines", [3, 10])
def test_article_keeps_its_order_beside_a_plot_and_a_late_tick(num_lines: int) -> None:
    left = [(70, 700 - 14 * n, f"this is line {n} on the left") for n in range(num_lines)]
    right = [(250, 700 - 14 * n, f"this is line {n} on the right") for n in range(num_lines)]
    extra = [(58, 630, "X"), (260, 660, "0"), (260, 700, "50"), (260, 740, "100")]
    if num_lines > 3:
        right = [(x, y - 60, text) for x, y, text in right]
    lines = read_lines(draw(*left, *extra * (num_lines > 3), *right))
    assert [line.split()[-1] for line in lines if "line" in line] == (
        ["left"] * num_lines + ["right"] * num_lines
    )


def test_headings_with_equal_gaps_keep_their_columns() -> None:
    headings = [
        (x, 700, text) for x, text in ((70, "Name"), (130, "Mon"), (181, "Tue"), (229, "Wed"))
    ]
    header, row = read_lines(draw(*headings, (70, 686, "Anna"), (181, 686, "x")))
    assert row.index("x") == header.index("Tue")


def test_text_that_is_drawn_over_other_text_gets_a_line_of_its_own() -> None:
    content = draw((70, 700, "Invoice 2024 17 for order 4711"), (143, 700, "300"))
    content += draw((90, 660, "DRAFT"), size=72) + draw((70, 660, "this is the second line"))
    assert [line.strip() for line in read_lines(content)] == [
        "Invoice 2024 17 for order 4711",
        "300",
        "this is the second line",
        "DRAFT",
    ]


def test_justified_line_is_no_table() -> None:
    words = b"BT /F 12 Tf 70 700 Td 15 Tw (only a few long words) Tj ET"
    assert read_lines(words) == ["only a few long words"]


def test_ticks_that_are_drawn_after_their_line_stay_with_their_answers() -> None:
    content = draw((70, 700, "Smoker"), (212, 700, "Yes"), (247, 700, "No"))
    [line] = read_lines(content + draw((200, 700, "O"), (236, 700, "X")))
    assert re.split(" {3,}", line) == ["Smoker", "O Yes X No"]


@pytest.mark.parametrize("num_lines", [3, 8])
def test_table_with_wrapped_cells_keeps_its_columns(num_lines: int) -> None:
    headings = {"Medicine": 20, "Morning": 220, "Noon": 290, "Evening": 350, "Remarks": 420}
    cells = [(x, 780, heading) for heading, x in headings.items()]
    doses = {"1": "Noon", "2": "Evening", "3": "Morning", "": "Noon"}
    for row, (dose, heading) in enumerate(doses.items()):
        ys = [760 - 14 * (row * (num_lines + 1) + line) for line in range(num_lines)]
        cells += [(20, y, "tablets as the clinic said") for y in ys]
        cells += [(headings[heading], ys[num_lines // 2], dose)]
        cells += [(420, y, "take them with a large meal") for y in ys]
    header, *lines = read_lines(draw(*cells))
    assert len(lines) == 4 * num_lines
    for dose, heading in list(doses.items())[:3]:
        assert [line.index(dose) for line in lines if dose in line] == [header.index(heading)]


def test_number_does_not_join_the_next_cell() -> None:
    assert read_lines(draw((90, 700, "3"), (99, 700, "kg"))) == ["3 kg"]


def test_word_that_is_drawn_twice_to_look_bold_is_read_once() -> None:
    assert read_lines(draw((70, 700, "Total due"), (70.3, 700, "Total due"))) == ["Total due"]


@pytest.mark.parametrize(
    ("printed", "expected"),
    [
        ("םויה Google Maps םע 12.50 ריחמה", "המחיר 12.50 עם Google Maps היום"),
        ("He said םלוע םולש to all of us", "He said שלום עולם to all of us"),
        ("(ללוכ) ריחמ", "מחיר (כולל)"),
        (")ללוכ( ריחמ", "מחיר (כולל)"),
    ],
    ids=["numbers and Latin", "within English", "brackets by look", "brackets by meaning"],
)
def test_text_from_right_to_left_is_in_the_order_of_reading(printed: str, expected: str) -> None:
    words = [Word(text, 40.0 * n, 700, 12, 36) for n, text in enumerate(printed.split())]
    assert lay_out(words, []) == [expected]


def test_table_from_right_to_left_mirrors_rows_of_only_numbers_too() -> None:
    cells = [("הבוח", 200, 700), ("תוכז", 100, 700), ("800", 200, 680), ("120", 100, 680)]
    lines = lay_out([Word(text, x, y, 12, 30) for text, x, y in cells], [])
    assert [line.split() for line in lines] == [["חובה", "זכות"], ["800", "120"]]


def test_exponent_does_not_join_its_base() -> None:
    assert read_lines(draw((70, 700, "10")) + draw((83.4, 704, "6"), size=8)) == ["10⁶"]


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


@pytest.mark.parametrize("num_lines", [3, 8, 22])
@pytest.mark.parametrize("heading_x", [250, 290, None], ids=["flush", "centered", "no-heading"])
@pytest.mark.parametrize("line", ["Take it with a large meal.", "take it with a large meal"])
def test_cells_of_sentences_stay_in_their_columns(num_lines, heading_x, line):
    cells = [(70, 780, "Do"), (heading_x, 780, "Do not")] if heading_x else []
    for row in range(1 if heading_x else 2):
        ys = [760 - 14 * (row * (num_lines + 1) + number) for number in range(num_lines)]
        cells += [(70, y, line) for y in ys]
        cells += [(250, y, line.replace("meal", "beer")) for y in ys]
    starts = {line.index("beer") for line in read_lines(draw(*cells)) if "beer" in line}
    assert len(starts) == 1
    assert starts.pop() > 2 * len(line)


@pytest.mark.parametrize("heights", [(40, 10), (40, 24), (10, 40)], ids=str)
def test_tall_row_with_centered_cells_and_headings_keeps_its_columns(heights):
    cells = [(130, 780, "Do"), (290, 780, "Do not")]
    for x, height, word in zip((70, 250), heights, ("meal", "beer"), strict=True):
        top = 760 - 7 * (max(heights) - height)
        cells += [(x, top - 14 * n, f"Take it with a large {word}.") for n in range(height)]
    assert min(line.index("beer") for line in read_lines(draw(*cells)) if "beer" in line) > 50


def test_full_page_of_an_article_is_read_by_column_below_its_header():
    lines = [f"This is sentence {number} of the article." for number in range(60)]
    article = [(70 + 220 * (n // 30), 700 - 14 * (n % 30), line) for n, line in enumerate(lines)]
    header = (70, 730, "A journal"), (460, 730, "17")
    assert read_lines(draw(*header, *article))[1:] == lines


@pytest.mark.parametrize(
    ("font", "codes", "expected"),
    [
        ("ZapfDingbats", "348", "✓✔✘"),
        ("ABCDEF+Wingdings-Regular", r"\374\375\376\250", "✓☒☑☐"),
        ("Wingdings 2", r"PR\243", "✓☑☐"),
        ("Helvetica", "3P", "3P"),
    ],
)
def test_ticks_of_symbol_fonts_become_ticks(font, codes, expected):
    writer = PdfWriter(io.BytesIO(make_pdf(draw((70, 700, codes)))))
    entries = writer.pages[0]["/Resources"]["/Font"]["/F"]
    entries[NameObject("/BaseFont")] = NameObject(f"/{font}")
    entries[NameObject("/Encoding")] = NameObject("/WinAnsiEncoding")
    writer.write(file := io.BytesIO())
    assert extract_text(file.getvalue()).text.splitlines()[1].replace(" ", "") == expected

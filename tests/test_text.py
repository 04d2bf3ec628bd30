"""Text as people save it."""
# ruff: noqa: RUF001

import gzip
import random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from pxd.models import DEMO_DIRECTORY
from pxd.text import TextError, decode_user_text, decode_utf8

LETTER = "Sehr geehrte Frau Müller,\nviele Grüße aus Köln. Die Miete beträgt 740 €.\n"


@settings(deadline=None)
@given(
    st.text(st.characters(codec="utf-8", exclude_categories=["Cc"], exclude_characters="\ufeff"))
)
@example("a" * 300_000 + "é")
@example("1a2b\x1fFix the build\x1e\n3c4d\x1fAdd a test\x1e\n")
@example('<meta charset="windows-1252">plain')
@example("BMW builds cars.")
@example("%PDF-1.7 begins a PDF.")
@example("done\a\n" * 20)
@example("MZ-80 was a computer.")
@example("\x1b[31mFAILED\x1b[0m")
@example('<meta charset="windows-1251">é')
@example("1 +AGE- ~{<:Ky2;S{#,NpJ)l6HK!#~}")
def test_valid_utf8_comes_through_with_or_without_a_mark(text):
    for encoding in ("utf-8", "utf-8-sig"):
        assert decode_user_text(text.encode(encoding)) == (text, "")
        assert decode_utf8(text.encode(encoding)) == text


@pytest.mark.parametrize(
    ("text", "encoding", "guess"),
    [
        (LETTER, "utf-16", ""),
        (LETTER, "utf-16-le", ""),
        (LETTER, "utf-16-be", ""),
        (LETTER, "cp1252", "Windows-1252"),
        ("Добрый день! Отчёт за прошлый месяц готов.\n", "cp1251", "Windows-1251"),
        ("id,性别,学历\n1,女,硕士\n", "gbk", "GB18030"),
        ("こんにちは。先月の報告書ができました。\n", "cp932", "CP932"),
    ],
)
def test_windows_text_is_read_and_a_guess_is_named(text, encoding, guess):
    assert decode_user_text(text.replace("\n", "\r\n").encode(encoding)) == (text, guess)


@pytest.mark.parametrize(
    "text", ["Tea,£7.50\n", "Mon;21.5°C\n", "½ cup of milk\n", "name\nMuñoz\n", "area\n12 m²\n"]
)
@pytest.mark.parametrize("languages", [(), ("en-GB", "de")])
def test_short_western_tables_are_not_taken_for_other_code_pages(text, languages):
    assert decode_user_text(text.encode("cp1252"), languages) == (text, "Windows-1252")


@pytest.mark.parametrize(
    ("text", "encoding", "language"),
    [
        ("Zażółć gęślą jaźń, proszę o fakturę.\n", "cp1250", "pl_PL.UTF-8"),
        ("Καλημέρα, το τιμολόγιο είναι έτοιμο.\n", "cp1253", "el"),
        ("請檢查三月份的發票，並告訴我總金額。\n", "big5", "zh-TW"),
    ],
)
def test_other_code_pages_are_read_for_their_languages_or_by_name(text, encoding, language):
    data = text.encode(encoding)
    assert decode_user_text(data, ["en", language]).text == text
    assert decode_user_text(data, encoding=encoding) == (text, "")
    assert decode_user_text(data, ["en-PL"]).notice.startswith("read as")


@pytest.mark.parametrize("line", ["请检查三月份的发票。\n", "Größe: 5 €\n"])
def test_utf8_with_a_stray_byte_keeps_its_other_lines_and_names_the_first_fault(line):
    data = line.encode() * 5
    read = decode_user_text(data + b"caf\xe9\n" + data)
    assert read.text == line * 5 + "caf\ufffd\n" + line * 5
    assert read.notice.endswith("first in line 6")
    with pytest.raises(TextError, match="line 6 is not valid utf-8"):
        decode_user_text(data + b"caf\xe9\n", encoding="utf-8")


@pytest.mark.parametrize("line", ["请检查三月份的发票。\n", "März: 5 €\n", "Größe "])
@pytest.mark.parametrize(
    "stray", ["Grüße\n".encode("latin-1"), "请检查\n".encode()[1:], b"\xff\xfe\xfd", b"\0\xe9\x02"]
)
def test_a_long_text_with_stray_bytes_in_a_row_stays_utf8(line, stray):
    data = line.encode() * 50
    read = decode_user_text(data + stray + data, ["en_US"])
    assert read.text == line * 50 + stray.decode(errors="replace") + line * 50


@pytest.mark.parametrize("hole", [1, 4, 4096])
def test_a_log_with_a_hole_from_a_crash_is_read_with_a_notice(hole):
    line = "\x1b[31mERROR\x1b[0m the disk is full\n"
    read = decode_user_text(line.encode() * 2 + bytes(hole) + line.encode())
    assert read.text == f"{line}{line}\ufffd{line}"
    assert read.notice.endswith("first in line 3")


@pytest.mark.parametrize("separator", [b"\n", b","])
def test_a_few_intact_words_outweigh_one_with_stray_bytes(separator):
    data = separator.join(["März".encode()] * 3 + [b"ok"] * 500 + ["Grüße".encode("latin-1")])
    assert decode_user_text(data).text.count("März") == 3


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", id="image"),
        pytest.param(gzip.compress(LETTER.encode()), id="archive"),
        pytest.param(random.Random(0).randbytes(4096), id="random"),
        pytest.param("こんにちは".encode("iso2022_jp"), id="iso-2022"),
        pytest.param(bytes(4096), id="zeros"),
        pytest.param((DEMO_DIRECTORY / "model.safetensors").read_bytes()[-4096:], id="weights"),
    ],
)
def test_binary_data_is_refused(data):
    with pytest.raises(TextError):
        decode_user_text(data)


@pytest.mark.parametrize(("encoding", "line"), [("cp1252", 2), ("utf-16", 1), ("utf-16-le", 1)])
def test_a_format_that_is_utf8_by_definition_refuses_other_encodings(encoding, line):
    with pytest.raises(TextError, match=f"line {line} is not UTF-8"):
        decode_utf8("a = 1\n# Köln".encode(encoding))

"""Paths of images in a message, as terminals paste them and as people type them."""

import shlex
from pathlib import Path

import pytest

from pxd.cli.commands.chat.image_paths import find_images

SHOT = "Screenshot 2026-01-02 at 9.41.07\u202fAM.png"
ODD = "Bob's (1) é.JPG"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    for name in ("a.png", "b.webp", SHOT, ODD):
        (tmp_path / name).touch()
    return tmp_path


@pytest.mark.parametrize("name", ["a.png", SHOT, ODD])
def test_find_images_accepts_quoted_escaped_relative_and_uri_paths(home: Path, name: str) -> None:
    path = home / name
    escaped = "".join(f"\\{each}" if each in " '()" else each for each in str(path))
    typed = name.replace("\u202f", " ")
    forms = [str(path), escaped, shlex.quote(str(path)), f'"{path}"', path.as_uri()]
    forms += [f"~/{typed}", f"./{typed}", typed, f"'{path}'".replace("'s", "'\\''s")]
    for form in forms:
        for message in (f"Who's that? {form} ", f"{form}\nWho's that?", f"Who's that?{form}"):
            found = find_images(message)
            assert [each.resolve() for each in found.paths] == [path.resolve()], message
            assert (found.text(), found.missing, found.unknown) == ("Who's that?", [], [])


@pytest.mark.parametrize(
    ("message", "text"),
    [
        ("What is in ./a.png?", "What is in [image]?"),
        ("Is a.png darker than 'b.webp'.", "Is [image 1] darker than [image 2]."),
        ("a.png b.webp", ""),
        ("这是什么~/a.png呢", "这是什么[image]呢"),
    ],
)
def test_find_images_replaces_mid_sentence_paths_with_placeholders(message: str, text: str) -> None:
    assert find_images(message).text() == text


@pytest.mark.parametrize(
    ("message", "missing", "unknown"),
    [
        ("see ~/no\\ such.png.", ["~/no\\ such.png"], []),
        ("see '/no such.png'", ["'/no such.png'"], []),
        ("rename c.png", [], ["c.png"]),
        ("https://example.org/a.png", [], ["https://example.org/a.png"]),
        ("`./a.png` and\n```\nopen ./c.png\n```", [], []),
        ("a.png.bak, a.pngs, a .png file", [], []),
    ],
)
def test_find_images_leaves_missing_files_urls_and_code_as_text(
    message: str, missing: list[str], unknown: list[str]
) -> None:
    assert find_images(message) == ([message], [], missing, unknown)

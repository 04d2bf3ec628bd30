"""Links between the pages lead somewhere, and the files and scripts that they name exist."""

import re
from pathlib import Path

import pytest

from pxd import docs
from tests.support.pages import PAGES, ROOT

LINK = re.compile(r"\]\(([^)#:]*)(?:#([^)]*))?\)")
NAMED = re.compile(r"(?<![\w/.~-])((?:pxd|scripts|tests|\.ci)/[\w./-]*\w)")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_anchors_and_paths_in_markdown_pages_exist(page: Path) -> None:
    text = page.read_text()
    assert [name for name in NAMED.findall(text) if not (ROOT / name).exists()] == []
    for path, anchor in LINK.findall(text):
        target = page.parent / (path or page.name)
        assert target.exists(), path
        if anchor:
            sections = docs.split_sections("", target.read_text())
            assert anchor in {each.anchor for each in sections}, f"{path}#{anchor}"
        if page.parent == ROOT / "pxd/docs":
            is_shipped = target.stem in docs.titles() or target.name in docs.PICTURES
            assert is_shipped, "only the guides ship with pxd"
            assert target.parent == page.parent

"""The table of architectures against the installed libraries, and against dry runs of mlx-lm's.

That stages compute what the whole model does is `scripts/check architectures`' work, and for some
of the architectures `test_architectures.py`'s.
"""

import subprocess
import sys

import msgspec
import pytest

from pxd.backends.mlx.extra_models.vlm_refusals import UNSUPPORTED_CHAT
from tests.backends.mlx.architectures.architecture_table import (
    REVIEWED_FILE_ACCESS,
    ROOT,
    TABLE,
    Row,
    architectures,
    cells,
    find_unclassified,
    lines_of,
    render,
)
from tests.support.tiny_vlm_models import CHANGES as VLM_CHANGES

TIMEOUT_S = 300


def test_every_architecture_has_a_row() -> None:
    names = architectures()
    assert len(names) > 100
    assert find_unclassified() == []
    table = TABLE.read_text()
    wanted = {*names, *VLM_CHANGES, *UNSUPPORTED_CHAT}
    assert set(cells(table)) == wanted, "run scripts/check architectures mlx"
    assert "| differs |" not in table, "correct such a model, or refuse it"
    assert table == render(lines_of(table)), "run scripts/check architectures mlx"


def test_a_new_package_of_mlx_vlm_or_its_file_access_fails_the_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delitem(VLM_CHANGES, "flint")
    monkeypatch.delitem(REVIEWED_FILE_ACCESS, "qwen4_exp/ple_storage.py")
    new_package, file_access = find_unclassified()
    assert "flint needs a tiny model" in new_package
    assert "ple_storage.py opens" in file_access


def test_rendered_table_parses_back_to_its_rows_and_cells() -> None:
    some = Row(name="a", layers=6, cuts=(2, 4), batches=True, reference="same")
    every = Row(name="b", layers=3, cuts=(1, 2), draft_tokens=True)
    none = Row(name="c", layers=3, cuts=(), reason="it crosses a|b")
    never = Row(name="d", reason="no code")
    rows = {row.name: row.line for row in (never, some, none, every)}
    table = render(rows)
    assert list(lines_of(table).values()) == [row.line for row in (some, every, none, never)]
    assert cells(table) == {
        "a": ["2, 4 of 6", "yes", "-", "-", "same", ""],
        "b": ["any layer", "-", "-", "yes", "-", ""],
        "c": ["nowhere", "-", "-", "-", "-", r"it crosses a\|b"],
        "d": ["does not run", "-", "-", "-", "-", "no code"],
    }


@pytest.mark.slow
@pytest.mark.extended
def test_dry_runs_find_the_cuts_that_the_table_lists() -> None:
    """All of them, in a process of their own; nothing is loaded or computed."""
    command = [
        sys.executable,
        "-m",
        "tests.support.without_torch",
        "tests.backends.mlx.architectures.architecture_dry_run",
    ]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    found = msgspec.json.decode(done.stdout.splitlines()[-1], type=dict[str, str])
    table = cells(TABLE.read_text())
    told = {name: table[name][0] for name in architectures()}
    assert found == told, "run scripts/check architectures mlx"

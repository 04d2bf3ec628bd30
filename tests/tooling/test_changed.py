"""Which slow tests `scripts/test --changed` picks."""

import subprocess
from pathlib import Path

import pytest

from tests.support.changed import EVERYTHING, ROOT, TABLE, list_changed, pick_tests


def pick_more(*changed: str) -> set[str]:
    return set(pick_tests(changed)) - set(pick_tests([]))


def test_table_names_only_what_exists_and_has_every_package() -> None:
    prefixes = [prefix for row in TABLE for prefix in row.split()]
    assert [prefix for prefix in prefixes if not (ROOT / prefix).exists()] == []
    patterns = {pattern for row in TABLE.values() for pattern in row.split()}
    assert [pattern for pattern in patterns if not any((ROOT / "tests").glob(pattern))] == []
    packages = {file.parent.name for file in ROOT.glob("pxd/*/__init__.py")}
    assert packages <= {prefix.split("/")[1] for prefix in prefixes}


@pytest.mark.parametrize(
    "path", ["pxd/wire.py", "pxd/attic/x.py", "pyproject.toml", "tests/support/processes.py"]
)
def test_unknown_path_picks_all(path: str) -> None:
    assert pick_tests(["pxd/web/routes.py", path]) == EVERYTHING


def test_source_picks_its_own_folder_and_its_row_without_repeats() -> None:
    assert pick_more("pxd/web/routes.py", "README.md") == {"tests/web"}
    assert pick_more("pxd/doctor/doctor.py") == {"tests/doctor", "tests/e2e/test_doctor.py"}
    both = pick_more("pxd/doctor/doctor.py", "pxd/daemon/node.py")
    assert both == {"tests/doctor", "tests/daemon", "tests/simulation", "tests/e2e"}


def test_test_picks_itself_and_a_helper_its_users() -> None:
    assert pick_more("tests/web/test_deleted.py") == set()
    assert pick_more("tests/e2e/test_nat.py") == {"tests/e2e/test_nat.py"}
    picked = pick_more("tests/pipeline/driven_head.py")
    assert {"tests/pipeline", "tests/backends/contract/test_not_finite.py"} <= picked


def test_changes_are_committed_unstaged_new_and_moved_files(tmp_path: Path) -> None:
    def run(script: str) -> None:
        git = 'git() { command git -c user.name=a -c user.email=a@a.test "$@"; }'
        subprocess.run(["sh", "-ec", f"{git}\n{script}"], cwd=tmp_path, check=True)

    run("git init -qb main; echo 1 >old; touch edited same; git add .; git commit -qm a")
    run("git switch -qc work; git mv old moved; git commit -qm b; echo 2 >edited; touch 'né w'")
    assert list_changed(None, tmp_path) == ["edited", "moved", "né w", "old"]
    assert list_changed("HEAD", tmp_path) == ["edited", "né w"]
    with pytest.raises(SystemExit, match="nowhere"):
        list_changed("nowhere", tmp_path)

"""Picks the slow tests that a change needs: `python -m tests.support.changed [COMMIT]`.

The imports would be a poor guide for source, since they hide what subprocesses run.
"""

import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[2]
EVERYTHING = ["tests"]
ALWAYS = "test_*.py"
"""The tests of the architecture and the pages, which any file can break."""

_ENGINE = "backends/contract backends/test_*.py"
_SCHEDULED = "worker backends/llama_cpp/test_restores.py backends/llama_cpp/test_run_ahead.py"
_NODES = "serving simulation e2e/test_cluster.py e2e/test_restarts.py"
_PROCESSES = "executors e2e/test_default_options.py e2e/test_devices.py e2e/test_fallbacks.py"
_CLIENTS = "cli e2e/test_cluster.py e2e/test_team.py e2e/test_variants.py"
_FILES = "store fuzz e2e/test_broken_models.py e2e/test_fetch.py e2e/test_upgrade.py"
_NETWORK = "e2e/test_door.py e2e/test_hostile.py e2e/test_joining.py e2e/test_lan.py"
TABLE = {
    "pxd/backends/llama_cpp/": f"{_ENGINE} e2e/test_*gguf.py e2e/test_full_size.py",
    "pxd/backends/mlx/": f"{_ENGINE} worker e2e/test_token_identity.py",
    "pxd/backends/torch/": f"{_ENGINE} worker",
    "pxd/backends/sglang/": "",  # `scripts/check sglang` has the rest.
    "pxd/worker/": f"backends {_PROCESSES}",
    "pxd/executors/ pxd/machine/": f"{_PROCESSES} worker daemon doctor e2e/test_as_mac.py",
    "pxd/scheduler/ pxd/pipeline/": f"{_NODES} {_ENGINE} {_SCHEDULED} e2e/test_lapses.py",
    "pxd/serving/ pxd/stages/": f"{_NODES} api e2e/test_fallbacks.py e2e/test_lapses.py",
    "pxd/control/ pxd/planning/": f"{_NODES} control e2e/test_households.py",
    "pxd/cluster/": f"{_NODES} {_NETWORK} control admin e2e/test_upgrade.py",
    "pxd/p2p/": f"{_NETWORK} fuzz e2e/test_nat.py",
    "pxd/store/": f"{_FILES} simulation e2e/test_foreign_files.py e2e/test_variants.py",
    "pxd/models/": f"{_FILES} {_ENGINE} chat",
    "pxd/chat/": "api fuzz serving/requests e2e/test_*_images.py e2e/test_tokenizer_routes.py",
    "pxd/api/": f"{_CLIENTS} fuzz web serving/requests e2e/test_guest_privacy.py",
    "pxd/admin/ pxd/api_types/ pxd/views/": f"{_CLIENTS} api web e2e/test_door.py",
    "pxd/cli/": f"{_CLIENTS} e2e/test_start_again.py e2e/test_installed.py",
    "pxd/daemon/": "simulation e2e",
    "pxd/doctor/": "e2e/test_doctor.py",
    "pxd/web/ pxd/bench/ pxd/docs/": "",
    "scripts/bench scripts/check scripts/demo scripts/docs scripts/lib/ scripts/test": "tooling",
}
"""For paths that begin so, the tests beside those in their own folder. Any other path picks all."""


def pick_tests(changed: Iterable[str]) -> list[str]:
    """Return the folders and files to test, of which none contains another."""
    patterns = {ALWAYS}
    for path in changed:
        if (more := _pick_for(path)) is None:
            return EVERYTHING
        patterns.update(more)
    found = {path for pattern in patterns for path in (ROOT / "tests").glob(pattern)}
    outermost = (path for path in found if found.isdisjoint(path.parents))
    return sorted(str(path.relative_to(ROOT)) for path in outermost)


def _pick_for(path: str) -> list[str] | None:
    """Return patterns below `tests/`, or None for all tests."""
    if path.endswith(".md"):
        return []
    if path.startswith("tests/"):
        return _pick_for_test(Path(path).relative_to("tests"))
    for prefixes, others in TABLE.items():
        for prefix in prefixes.split():
            if path.startswith(prefix):
                return [prefix.removeprefix("pxd/").rstrip("/"), *others.split()]
    return None


def _pick_for_test(path: Path) -> list[str] | None:
    if path.match("test_*.py"):
        return [str(path)]
    folder = path.parts[0]
    if len(path.parts) == 1 or folder in ("support", "simulated_card", "as_mac"):
        return None
    # Any other helper picks its folder, and the tests that name it or another helper that does.
    sources = {each: each.read_text() for each in (ROOT / "tests").rglob("*.py")}
    users, pending = set(), [ROOT / "tests" / path]
    while pending:
        parts = pending.pop().relative_to(ROOT).with_suffix("").parts
        package, name = ".".join(parts[:-1]), parts[-1]
        naming = re.compile(rf"{package}\.{name}\b|{package} import .*\b{name}\b")
        new = {each for each, text in sources.items() if package in text and naming.search(text)}
        pending += new - users
        users |= new
    # Tests use a `conftest.py` without naming it.
    users = {each.parent if each.name == "conftest.py" else each for each in users}
    if ROOT / "tests" in users:
        return None
    tests = (each for each in users if each.is_dir() or each.match("test_*.py"))
    return [folder, *(str(each.relative_to(ROOT / "tests")) for each in tests)]


def list_changed(commit: str | None, root: Path = ROOT) -> list[str]:
    """Return the files that have changed since this branch left `commit`, committed or not."""

    def git(*arguments: str) -> str:
        result = subprocess.run(["git", "-C", root, *arguments], capture_output=True, text=True)
        if result.returncode:
            sys.exit(f"git {arguments[0]} has failed: {result.stderr.strip()}")
        return result.stdout

    commit = commit or ("origin/main" if git("branch", "-r", "--list", "origin/main") else "main")
    base = git("merge-base", commit, "HEAD").strip()
    names = git("diff", "-z", "--name-only", "--no-renames", base)
    names += git("ls-files", "-z", "--others", "--exclude-standard")
    return sorted(filter(None, names.split("\0")))


if __name__ == "__main__":
    if len(sys.argv) > 2:
        sys.exit("--changed takes at most one commit")
    picked = pick_tests(list_changed(sys.argv[1] if sys.argv[1:] else None))
    print("==> testing", *picked, file=sys.stderr)
    print(*picked)

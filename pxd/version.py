"""pxd's version, which tells any two commits apart.

The commit with the tag `v0.1.0` is `0.1.0`. Commits before it are named by their time in UTC and
their hash: `0.1.0.dev20261226005700+g282a1af`. Unlike a count of commits, both are known in a
shallow clone and in a source archive, so a commit has one version however it was installed.

The build runs this file by itself, so it imports only the standard library.
"""

import subprocess
import time
from pathlib import Path

RELEASE = "0.1.0"
"""The release that this commit is, or leads to. Raise it in the first commit after a tag."""

_COMMIT_FORMAT = "%ct %H %D"  # Unix time, hash, and the refs such as "HEAD, tag: v0.1.0"
_ARCHIVED_COMMIT = "$Format:%ct %H %D$"
"""`git archive` fills this in: see .gitattributes."""

_ROOT = Path(__file__).resolve().parent.parent
_GIT_TIMEOUT_S = 10


def find_version() -> str:
    """Return the version from the commit if that is known, else from the package metadata.

    In a checkout, git comes first: an editable install's metadata is stale after a pull.
    """
    is_archive = not _ARCHIVED_COMMIT.startswith("$")
    commit = _ARCHIVED_COMMIT if is_archive else _checked_out_commit()
    if commit:
        return _version_of(commit)
    # Takes as long to import as git takes to run.
    from importlib.metadata import distributions

    installed = next(iter(distributions(name="pxd", path=[str(_ROOT)])), None)
    return installed.version if installed else f"{RELEASE}.dev0+unknown"


def _checked_out_commit() -> str:
    """Return HEAD in `_COMMIT_FORMAT`; "" outside a checkout or if git fails."""
    if not (_ROOT / ".git").exists():
        return ""
    # With --git-dir, git also reads a checkout of another user, as a service has to.
    git = ["git", f"--git-dir={_ROOT / '.git'}", "-c", "log.showSignature=false"]
    command = [*git, "log", "-1", f"--format={_COMMIT_FORMAT}"]
    try:
        result = subprocess.run(command, capture_output=True, check=True, timeout=_GIT_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError):
        return ""
    return result.stdout.decode(errors="replace")


def _version_of(commit: str) -> str:
    seconds, sha, *refs = commit.strip().split(" ", 2)
    if refs and f"tag: v{RELEASE}" in refs[0].split(", "):
        return RELEASE
    stamp = time.strftime("%Y%m%d%H%M%S", time.gmtime(int(seconds)))
    return f"{RELEASE}.dev{stamp}+g{sha[:7]}"

"""The limit of open files is raised as far as the system lets it, and connections stay below it."""

import subprocess
import sys

import pytest

from pxd import openfiles

_TELL = """
import resource
from pxd import openfiles
openfiles.raise_limit()
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], openfiles.connections_allowed(1024))
"""


@pytest.mark.parametrize(("soft", "hard", "connections"), [(64, 400, 60), (128, 128, 8)])
def test_the_soft_limit_is_raised_to_the_hard_one(soft: int, hard: int, connections: int) -> None:
    command = f'ulimit -Sn {soft} && ulimit -Hn {hard} && exec "$0" -c "$1"'
    arguments = ["sh", "-c", command, sys.executable, _TELL]
    told = subprocess.run(arguments, capture_output=True, text=True, timeout=300, check=True).stdout
    assert [int(number) for number in told.split()] == [hard, connections]


def test_where_macos_takes_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    infinite = openfiles.resource.RLIM_INFINITY
    limits = [(256, infinite)]

    def set_limit(_: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > openfiles.MACOS_MAX:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(openfiles.resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(openfiles.resource, "setrlimit", set_limit)
    openfiles.raise_limit()
    assert limits[-1] == (openfiles.MACOS_MAX, infinite)
    openfiles.raise_limit()
    assert len(limits) == 2

"""The limit of open files is raised as far as the system lets it, and connections stay below it."""

import subprocess
import sys

import pytest

from pxd.machine.process import open_files

_TELL = """
import resource
from pxd.machine.process import open_files
open_files.raise_limit()
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], open_files.scale_connection_limit(1024))
"""


@pytest.mark.parametrize(("soft", "hard", "connections"), [(64, 400, 60), (128, 128, 8)])
def test_the_soft_limit_is_raised_to_the_hard_one(soft: int, hard: int, connections: int) -> None:
    command = f'ulimit -Sn {soft} && ulimit -Hn {hard} && exec "$0" -c "$1"'
    arguments = ["sh", "-c", command, sys.executable, _TELL]
    told = subprocess.run(arguments, capture_output=True, text=True, timeout=300, check=True).stdout
    assert [int(number) for number in told.split()] == [hard, connections]


def test_raise_limit_falls_back_to_macos_max(monkeypatch: pytest.MonkeyPatch) -> None:
    infinite = open_files.resource.RLIM_INFINITY
    limits = [(256, infinite)]

    def set_limit(_: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > open_files.MACOS_MAX:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(open_files.resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(open_files.resource, "setrlimit", set_limit)
    open_files.raise_limit()
    assert limits[-1] == (open_files.MACOS_MAX, infinite)
    open_files.raise_limit()
    assert len(limits) == 2

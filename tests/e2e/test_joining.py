"""Three machines with nothing on them share a model after four short commands."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.netns import Machine, lan, needs_netns
from tests.support.processes import wait_ended

from .daemons import DEADLINE_S, serving_on, wait_for

pytestmark = [pytest.mark.slow, needs_netns]

LONGEST = 40
"""No command that a person has to type is longer."""


CONFIG = """
name = "{}"
executor = "mlx"
# None of them can hold the model alone.
max-layers = 3
"""


class Person:
    """Types at a machine with an empty home, but for what makes it a machine of its own."""

    def __init__(self, root: Path, machine: Machine) -> None:
        self.machine = machine
        self.home = root / machine.name
        self.data_dir = self.home / "pxd"
        self.data_dir.mkdir(parents=True)
        (self.data_dir / "config.toml").write_text(CONFIG.format(machine.name))
        self._environment = {
            **os.environ,
            "HOME": str(self.home),
            "PXD_DATA_DIR": str(self.data_dir),
        }

    def type(self, command: str) -> "subprocess.Popen[str]":
        assert command.startswith("pxd ")
        assert len(command) <= LONGEST
        arguments = shlex.split(command)[1:]
        return subprocess.Popen(
            self.machine.command(sys.executable, "-m", "pxd", *arguments),
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, command: str) -> tuple[int, str]:
        """The exit code, and all that was said."""
        process = self.type(command)
        said, failed = process.communicate(timeout=DEADLINE_S)
        return process.returncode, said + failed

    def daemon(self) -> psutil.Process | None:
        try:
            return psutil.Process(json.loads((self.data_dir / "daemon.json").read_text())["pid"])
        except (FileNotFoundError, psutil.NoSuchProcess):
            return None

    def end(self) -> None:
        if daemon := self.daemon():
            family = [daemon, *daemon.children(recursive=True)]
            daemon.kill()
            assert not wait_ended(family, DEADLINE_S)


def code_in(process: "subprocess.Popen[str]") -> str:
    """The next command that `pxd invite` shows."""
    assert process.stdout
    for line in process.stdout:
        if line.strip().startswith("pxd join"):
            return line.strip()
    raise AssertionError(process.stderr and process.stderr.read())


def test_invite_join_and_pin_split_a_model_over_three_fresh_machines(tmp_path: Path) -> None:
    with lan(["anna", "ben", "carl"]) as machines:
        anna, ben, carl = people = [Person(tmp_path, machine) for machine in machines]
        try:
            invite = anna.type("pxd invite")
            join = code_in(invite)
            for person in (ben, carl):
                # They are the same machine, which needs to be measured only once.
                shutil.copy(anna.data_dir / "hardware.json", person.data_dir)

            failed, said = carl.run(join[:-1] + str((int(join[-1]) + 1) % 10))
            assert failed, said
            assert f"{anna.machine.ip} does not accept the code" in said
            assert carl.daemon() is None, "a node of its own is not what was asked for"

            assert ben.run(join)[0] == 0
            second = code_in(invite)
            assert "does not know this code" in carl.run(join)[1]
            # The node that runs here already is alone, and moves.
            started, said = carl.run("pxd start --detach")
            assert not started, said
            joined, said = carl.run(second)
            assert not joined, said
            assert "anna" in said
            assert "ben" in said
            code_in(invite)
            invite.send_signal(signal.SIGINT)
            assert invite.wait(DEADLINE_S) == 130

            used, said = anna.run("pxd pin demo")
            assert not used, said
            for person in people:
                wait_for(lambda at=person: _shared(at), f"{person.machine.name} sees it shared")
                assert "42" in person.run('pxd run "What is 17 + 25?"')[1]
        finally:
            for person in people:
                person.end()
                for log in person.data_dir.glob("pxd.log"):
                    print(f"----- {person.machine.name}\n{log.read_text()[-3000:]}")


def _shared(person: Person) -> bool:
    failed, said = person.run("pxd status --json")
    return not failed and serving_on(3)(json.loads(said))

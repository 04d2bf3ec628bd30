"""Stops all machines of a home with a pinned model, and starts them again.

`python -m tests.simulation.cold_start 0 1 2` plays those homes.
"""

import sys
from pathlib import Path

import pytest

from tests.models.fake_hub import local_hub
from tests.simulation.executor import Executor
from tests.simulation.forecasts import Forecasts, play_in_fork
from tests.simulation.models import MAIN
from tests.simulation.scenario import GGUF_HOMES, MLX_HOMES, NAMES, Event, Scenario


class ColdStart(Forecasts):
    def check(self) -> None:
        self._set_up()
        self._measure()
        places = sorted(executor.place for executor in self._list_executors())
        offers = self._list_offers()

        self.judge.on_begin(Event(self.world.now, "quit", self._desk.name, 0))
        early = self._restart_all()
        assert sorted(executor.place for executor in early) == places
        self._measure()
        assert self._list_executors() == early, "the plan has not adopted them"
        assert self._list_offers() == offers

        # A machine that was off has not heard that the model is no longer pinned.
        *others, absent = [machine for machine in self._family.values() if machine.executors]
        if others:
            absent.kill()
        self._order(others[0] if others else absent, "models/stop", {"model": MAIN})
        self.world.run(30)
        self._restart_all()
        self.world.run(30)
        assert not self._list_executors()
        assert not self._restart_all()
        assert not self.judge.faults.keys() & {"traceback", "crash"}, self.judge.faults

    def _restart_all(self) -> list[Executor]:
        """Return the executors that have begun before any machine has a plan."""
        machines = self._family.values()
        for machine in machines:
            for pause_s in self._shut_down(machine) if machine.is_up else ():
                self.world.run(pause_s)
        self.world.run(30)
        for machine in machines:
            machine.start()
        assert self.world.run(1, lambda: all(machine.is_up for machine in machines))
        self.world.run(0.5)
        assert not any(machine.node.cluster.plan for machine in machines)
        return self._list_executors()

    def _list_executors(self) -> list[Executor]:
        return [executor for machine in self._family.values() for executor in machine.executors]

    def _list_offers(self) -> list[int]:
        records = (machine.node.cluster.record for machine in self._family.values())
        return [device.offer for record in records for device in record.devices]


def play(seed: int, root: Path) -> None:
    is_gguf = seed % 2 == 0
    homes = [home for home in (GGUF_HOMES if is_gguf else MLX_HOMES) if " " in home[0]]
    home, model = homes[seed // 2 % len(homes)]
    machines = dict(zip(NAMES, home.split(), strict=False))
    patch = pytest.MonkeyPatch()
    patch.setenv("HOME", str(root))
    patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(root / "cache"))
    print(f"{seed}: {model} on {home}", flush=True)
    with local_hub({}, patch) as hub:
        ColdStart(Scenario(seed, machines, model, is_gguf, True, [], []), root, hub, 0).check()


if __name__ == "__main__":
    exit_codes = [play_in_fork(play, int(seed)) for seed in sys.argv[1:]]
    sys.exit(any(exit_codes))

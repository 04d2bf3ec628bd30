"""Stops all machines of a home, and starts them again: with a pinned model, and one on demand.

`python -m tests.simulation.cold_start 0 1 2` plays those homes.
"""

import json
import sys
from pathlib import Path

import pytest

from pxd.serving.pipeline.early_stages import DEMAND_S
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

    def check_on_demand(self) -> None:
        self._set_up()
        self._order(self._desk, "models/stop", {"model": MAIN})
        self.world.run(30)
        chat = {"model": MAIN, "messages": [{"role": "user", "content": "hello"}], "max_tokens": 1}
        assert "choices" in json.loads(self._call("POST", "/v1/chat/completions", chat))
        self.world.run(600)
        assert not self._list_executors(), "it is still loaded"
        self.judge.on_begin(Event(self.world.now, "quit", self._desk.name, 0))
        assert not self._restart_all(wait_s=0.1), "nobody has asked for it"

        self._restart_all(wait_s=0)
        replies = self._begin_call("POST", "/v1/chat/completions", chat)
        early = self._wait_without_plan(0.2)
        assert early
        assert self.world.run(600, lambda: replies)
        assert "choices" in json.loads(replies[0])
        assert self._list_executors() == early, "the plan has not adopted them"

        self._restart_all(wait_s=0)
        self._begin_call("POST", "/api/generate", {"model": MAIN, "keep_alive": 0})
        assert not self._wait_without_plan(0.2), "that asks to unload it"

        # This request gives up, so no plan ever mentions the model.
        self._restart_all(wait_s=0)
        self._begin_call("POST", "/v1/chat/completions", chat | {"timeout": 0.1})
        assert self._wait_without_plan(0.2)
        self.world.run(DEMAND_S + 2)
        assert not self._list_executors()
        assert not self.judge.faults.keys() & {"traceback", "crash"}, self.judge.faults

    def _restart_all(self, wait_s: float = 0.5) -> list[Executor]:
        machines = self._family.values()
        for machine in machines:
            for pause_s in self._shut_down(machine) if machine.is_up else ():
                self.world.run(pause_s)
        self.world.run(30)
        for machine in machines:
            machine.start()
        assert self.world.run(1, lambda: all(machine.is_up for machine in machines))
        return self._wait_without_plan(wait_s)

    def _wait_without_plan(self, seconds: float) -> list[Executor]:
        """Return the executors that have begun before any machine has a plan."""
        self.world.run(seconds)
        assert not any(machine.node.cluster.plan for machine in self._family.values())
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
    is_on_demand = seed % 5 == 4
    if is_on_demand:
        home, model = "m4-16", "llama3.2:3b"
    machines = dict(zip(NAMES, home.split(), strict=False))
    patch = pytest.MonkeyPatch()
    patch.setenv("HOME", str(root))
    patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(root / "cache"))
    print(f"{seed}: {model} on {home}", flush=True)
    with local_hub({}, patch) as hub:
        house = ColdStart(Scenario(seed, machines, model, is_gguf, True, [], []), root, hub, 0)
        (house.check_on_demand if is_on_demand else house.check)()


if __name__ == "__main__":
    exit_codes = [play_in_fork(play, int(seed)) for seed in sys.argv[1:]]
    sys.exit(any(exit_codes))

"""Takes `pxd pin --only` through a download that stalls, and through what may happen meanwhile.

`python -m tests.simulation.switch 0 1 2` plays those homes.
"""

import json
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from pxd.api_types.status import ModelView
from tests.models.fake_hub import Hub, local_hub
from tests.simulation.forecasts import Forecasts, play_in_fork
from tests.simulation.models import EMBEDDER, MAIN, OTHER
from tests.simulation.scenario import GGUF_HOMES, MLX_HOMES, NAMES, Event, Scenario


class Switch(Forecasts):
    def check(self, hub: Hub) -> None:
        self._set_up()
        self._measure()
        self.models.costs[OTHER] = self.models.costs[MAIN]
        self.models.large_files.add(OTHER)
        self.models.upload(OTHER)
        loaded = self._list_old_executors()
        self._pin_only(OTHER)
        hub.fails_after = hub.sent + (1 << 20)
        self._expect_old_model()
        assert "Hugging Face" in self._new_model().reason
        assert "Downloading" in self._watch_progress()
        refusal = self._call("POST", "/cluster/models/remove", {"model": MAIN})
        assert "is pinned" in json.loads(refusal)["error"]["message"]

        embedding = self._call("POST", "/v1/embeddings", {"model": EMBEDDER, "input": "hello"})
        assert "data" in json.loads(embedding), embedding
        self._expect_old_model()

        term = self._desk.node.cluster.plan.epoch.term
        self.world.call_later(20, self._ask, self._desk, "agent", 2)
        self._play("nap", "ben", 40)
        self._wait_for_answers()

        # A nap of each machine also takes the leader away.
        for machine in self._family:
            self._play("nap", machine, 40)
            self._expect_old_model()
        assert self._desk.node.cluster.plan.epoch.term > term

        self._order(self._desk, "models/stop", {"model": OTHER})
        self._expect_old_model()
        assert self.status().pinned == (MAIN,)
        assert not self.status().downloads
        self._pin_only(OTHER)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=2 << 40, free=0))
            self._expect_old_model()
            assert "disk space" in self._new_model().reason
        assert self._list_old_executors() == loaded

        self._play("blackout", "anna", 5)
        self._expect_old_model()
        self._finish(hub)

    def _finish(self, hub: Hub) -> None:
        cluster = self._desk.node.cluster
        hub.fails_after = None
        fetched = set()

        def has_fetched() -> bool:
            model = cluster.get_model_plan(OTHER)
            if model.is_fetching:
                fetched.update((part.node, part.start, part.end) for part in model.standby)
            return not model.is_fetching

        assert self.world.run(600, has_fetched)
        hub.fails_after = hub.sent
        assert self.world.run(30, lambda: cluster.get_model_plan(OTHER).pipelines)
        stages = cluster.get_model_plan(OTHER).pipelines[0].stages
        assert {(stage.node, stage.start, stage.end) for stage in stages} == fetched
        assert self.world.run(300, lambda: not cluster.get_model_plan(MAIN))
        assert self._ask_default_model() == OTHER

        self._play("blackout", "anna", 5)
        assert not self.world.run(60, self._list_old_executors)
        assert self._ask_default_model() == OTHER
        assert not self.judge.faults.keys() & {"traceback", "crash"}, self.judge.faults

    def _pin_only(self, name: str) -> None:
        self._order(self._desk, "models/use", {"model": name, "only": True})

    def _play(self, kind: str, machine: str, seconds: int) -> None:
        assert self._family[machine].is_up
        self._begin(Event(0, kind, machine, seconds))
        assert self.world.run(600, lambda: not self._claimed)

    def _expect_old_model(self) -> None:
        self.world.run(40)
        assert self._ask_default_model() == MAIN

    def _ask_default_model(self) -> str:
        body = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 1}
        reply = json.loads(self._call("POST", "/v1/chat/completions", body))
        assert "error" not in reply, reply
        return reply["model"]

    def _watch_progress(self) -> str:
        self.status()
        self.world.run(3)
        return self.status().progress[OTHER].label

    def _new_model(self) -> ModelView:
        return next(model for model in self.status().models if model.name == OTHER)

    def _list_old_executors(self) -> list[object]:
        executors = (executor for machine in self.lan.values() for executor in machine.executors)
        return [executor for executor in executors if executor.model == MAIN]


def play(seed: int, root: Path) -> None:
    is_gguf = seed % 2 == 0
    homes = GGUF_HOMES if is_gguf else MLX_HOMES
    home, model = homes[seed // 2 % len(homes)]
    machines = dict(zip(NAMES, home.split(), strict=False))
    scenario = Scenario(seed, machines, model, is_gguf, True, [], [Event(0, "embed", "anna", 1)])
    patch = pytest.MonkeyPatch()
    patch.setenv("HOME", str(root))
    patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(root / "cache"))
    print(f"{seed}: {model} on {home}", flush=True)
    with local_hub({}, patch) as hub:
        Switch(scenario, root, hub, 0).check(hub)


if __name__ == "__main__":
    exit_codes = [play_in_fork(play, int(seed)) for seed in sys.argv[1:]]
    sys.exit(any(exit_codes))

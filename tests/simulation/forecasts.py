"""Draws a home, a pinned model and a second one, and compares forecasts with what then loads.

`python -m tests.simulation.forecasts 0 1 2` plays those seeds.
"""

import io
import json
import multiprocessing
import random
import re
import sys
import tempfile
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
import typer

from pxd.api_types.status import ClusterStatus
from pxd.cli.commands import plan as plan_command
from pxd.models.catalog import find_catalog_entry
from tests.models.fake_hub import local_hub
from tests.simulation.household import Household
from tests.simulation.models import MAIN, OTHER
from tests.simulation.scenario import GGUF_HOMES, MLX_HOMES, NAMES, Event, Scenario

CARD_HOMES = [("rtx-5090", "qwen3.6:35b"), ("rtx-3090 rtx-3090", "qwen3.6:27b")]
SECOND_MODELS = ("llama3.2:3b", "qwen3.5:9b", "qwen3:8b", "gpt-oss:20b", "qwen3.6:27b")


class Forecasts(Household):
    """It also stands in for the CLI's `Client`."""

    def check(self, rng: random.Random) -> list[str]:
        """Follow the advice until the second model loads. Return the commands that this took."""
        self._set_up()
        self._set_context(MAIN, rng.choice([None, None, 131_072]))
        self.world.run(60)
        if context := rng.choice([None, 32_768]):
            fits = bool(self._plan(context=str(context))["pipelines"])
            assert self._set_context(OTHER, context) == fits
        if not (refusal := self._compare_with_load()):
            return []
        assert MAIN in refusal, refusal
        assert not self._order(self._desk, "models/add", {"model": OTHER})["fits"]
        run = self._call("POST", "/cluster/models/add", {"model": OTHER, "must_fit": True})
        assert f"pxd pin --only {OTHER}" in json.loads(run)["error"]["message"]
        command = rng.choice(re.findall(r"`pxd ((?:set|unpin) .*?)`", refusal))
        verb, name, *options = command.split()
        if verb == "set":
            assert self._set_context(name, int(options[1]))
        else:
            self._order(self._desk, "models/unpin", {"model": name})
        self.world.run(30)
        assert not self._compare_with_load(), command
        assert self._order(self._desk, "models/add", {"model": OTHER, "must_fit": True})["fits"]
        return [command]

    def _compare_with_load(self) -> str:
        """Ask for forecasts, and then for an answer. Return the refusal, if there is one."""
        listed = self._listed_context()
        planned = self._plan()
        messages = [{"role": "user", "content": "hello"}]
        body = {"model": OTHER, "messages": messages, "max_tokens": 1}
        if error := json.loads(self._call("POST", "/v1/chat/completions", body)).get("error"):
            assert not planned["pipelines"], error
            assert planned["reason"].rstrip(".") in error["message"], (planned["reason"], error)
            return error["message"]
        self.world.run(15)
        loaded = self._listed_context()
        contexts = [listed, planned["context"], self._plan()["context"]]
        assert contexts == pytest.approx([loaded] * 3, rel=0.05), (contexts, loaded)
        return ""

    def _set_context(self, name: str, context: int | None) -> bool:
        """Return whether `pxd set` says that the model fits."""
        body = {"model": name, "settings": {"context": context}}
        reply = json.loads(self._call("POST", "/cluster/models/set", body))
        return "error" not in reply and not reply["note"]

    def _listed_context(self) -> int:
        models = self.get("/v1/models", dict)["data"]
        return next(model["max_model_len"] for model in models if model["id"] == OTHER)

    def _plan(self, context: str | None = None) -> dict:
        with redirect_stdout(io.StringIO()) as output, suppress(typer.Exit):
            plan_command.plan(model=OTHER, context=context, as_json=True)
        return json.loads(output.getvalue())

    def status(self) -> ClusterStatus:
        return self.get("/cluster/status", ClusterStatus)

    def get(self, path: str, reply_type: type, **_: object) -> Any:
        return msgspec.json.decode(self._call("GET", path), type=reply_type)

    def _call(self, method: str, path: str, body: object = None) -> bytes:
        async def run() -> None:
            replies.append(await self._desk.post(path, body, method=method))

        replies = []
        self._desk.spawn(run)
        self.world.run(600, lambda: replies)
        return replies[0]


def play(seed: int, root: Path) -> None:
    rng = random.Random(seed)
    homes = (GGUF_HOMES, MLX_HOMES, CARD_HOMES)[seed % 3]
    is_gguf = homes is not MLX_HOMES
    home, pinned = rng.choice(homes)
    machines = dict(zip(NAMES, home.split(), strict=False))
    events = [Event(0, "other", "anna", 1)]
    scenario = Scenario(seed, machines, pinned, is_gguf, True, ["anna"], events)
    second = find_catalog_entry(rng.choice(SECOND_MODELS))
    patch = pytest.MonkeyPatch()
    patch.setenv("HOME", str(root))
    patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(root / "cache"))
    print(f"{seed}: {second.name} beside {pinned} on {home}", end=" ", flush=True)
    with local_hub({}, patch) as hub:
        house = Forecasts(scenario, root, hub, 0)
        house.models.costs[OTHER] = second.cost(
            (second.gguf if is_gguf else second.repositories)[0]
        )
        patch.setattr(plan_command, "Client", lambda *_: house)
        print("loads after", house.check(rng), flush=True)


def play_in_fork(play: Callable[[int, Path], None], seed: int) -> int | None:
    with tempfile.TemporaryDirectory() as root:
        process = multiprocessing.get_context("fork").Process(target=play, args=(seed, Path(root)))
        process.start()
        process.join()
    return process.exitcode


if __name__ == "__main__":
    exit_codes = [play_in_fork(play, int(seed)) for seed in sys.argv[1:]]
    sys.exit(any(exit_codes))

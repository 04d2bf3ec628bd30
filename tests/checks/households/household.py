"""A household's cluster: sets it up as its owner would, and observes it."""

import math
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

import msgspec

from pxd.api_types.search import Recommendation
from pxd.api_types.status import ClusterStatus, ModelView
from pxd.models.file_choice import choose_files
from pxd.planning.model import AGENT_CONTEXT
from tests.checks.households.computer import Computer, Failure, card_seconds, passes_by_device
from tests.checks.households.people import Chat
from tests.checks.households.stand_in import find_stand_in, write_stand_in
from tests.simulated_card.shapes import catalog_shape

MODEL = "large"
CONTEXT_TOLERANCE = 0.02
POLL_S = 1.0
IDLE_S = 3.0
SETTLE_S = 180.0
"""How long pxd gets to notice a change, and to act on it."""


class Promise(StrEnum):
    ANSWER = "An answer outlives a machine"
    SHARE = "Another person costs only their share"
    KEEPS = "A model keeps its context, bits and speed, or status says what is missing"
    STAYS = "A model that has arrived stays until it is removed"
    RETURNS = "After all is back, pxd is as it was"
    LIMITS = "Forecasts and limits are true"


class Stage(NamedTuple):
    computer: str
    device: str
    """Its label; empty if the computer has no other."""
    num_layers: int
    host_layers: int

    def __str__(self) -> str:
        on_cpu = " on a CPU" if self.device == "cpu" else ""
        offloaded = f" ({self.host_layers} in RAM)" if self.host_layers else ""
        return f"{self.num_layers}{on_cpu}{offloaded}"


@dataclass
class Row:
    """What was observed in one household."""

    household: str
    model: str = ""
    stages: list[Stage] = field(default_factory=list)
    context: int = 0
    guest_slowdown: float = 0.0
    num_reread: int = 0
    """The most tokens that one of the agent's turns computed again, while its stages stayed."""
    peak_memory_share: float = 0.0
    """The largest share of its offer that any device has used."""
    problems: list[str] = field(default_factory=list)


class Household:
    """A problem is added to `row`, or raised as `Failure` if it is fatal."""

    def __init__(self, computers: Sequence[Computer], row: Row) -> None:
        self.computers = computers
        self.owner = computers[0]
        self.row = row
        self._keys: dict[str, str] = {}
        self._start_time = time.monotonic()

    def set_up(self, directory: Path, model: str) -> None:
        """Join the computers, and pin `model` or else the recommended one. All see `directory`."""
        self.say("starting and joining")
        self.owner.start()
        for computer in self.computers[1:]:
            computer.start(self.owner.pxd_json("invite")["code"])
        self.wait_for_everybody()
        self._keys["agent"] = self.owner.pxd_json("key", "create", "agent")["key"]
        self._keys["guest"] = self.owner.pxd_json("key", "create", "guest", "--no-load")["key"]
        entry = find_stand_in(model or self._find_recommendation())
        choice = choose_files(entry, [computer.record for computer in self.computers])
        self.row.model = f"{entry.name} {choice.repository.label.removeprefix('GGUF ')}"
        file = write_stand_in(entry.name, directory / f"{MODEL}.gguf", choice.repository.size)
        for computer in self.computers:
            computer.pxd("pull", str(file))
        if choice.kv_bits == 8:  # A pull by its short name would set this.
            self.owner.pxd("set", MODEL, "--kv-bits", "8")
        self._pin(min(choice.plan.context, AGENT_CONTEXT))

    def _find_recommendation(self) -> str:
        for model in msgspec.convert(self.owner.pxd_json("search"), list[Recommendation]):
            if not model.missing and model.context >= AGENT_CONTEXT and catalog_shape(model.name):
                return model.name
            self.say(f"skipping {model.name}, which has no stand-in or too little context")
        raise Failure("`pxd search` recommends no model for an agent that has a stand-in")

    def _pin(self, promised_context: int) -> None:
        forecast = self.owner.pxd_json("plan", MODEL)
        self.owner.pxd("pin", MODEL)
        row = self.row
        row.stages = self.stages()
        row.context = self.owner.get(f"/v1/models/{MODEL}")["context_length"]
        self.say(f"pinned {row.model}: {describe(row.stages)}, context {row.context:,}")
        # Equal machines may swap places, as the links' measured times vary.
        foretold = sorted(stage["end"] - stage["start"] for stage in forecast["pipelines"][0])
        self.expect(
            foretold == sorted(stage.num_layers for stage in row.stages)
            and math.isclose(row.context, forecast["context"], rel_tol=CONTEXT_TOLERANCE),
            Promise.LIMITS,
            f"`plan` foretold {foretold} layers and a context of {forecast['context']:,}",
        )
        self.expect(
            row.context >= promised_context * (1 - CONTEXT_TOLERANCE),
            Promise.LIMITS,
            f"`search` promised a context of {promised_context:,}, not {row.context:,}",
        )

    def open_chat(
        self, key: str, computer: Computer, system_tokens: int = 20, model: str = MODEL
    ) -> Chat:
        return Chat(computer, self._keys[key], model, system_tokens, is_agent=key == "agent")

    def model(self) -> ModelView:
        return find_model(self.owner.status())

    def stages(self) -> list[Stage]:
        status = self.owner.status()
        nodes = {node.id: node for node in status.nodes}
        return [
            Stage(
                nodes[stage.node].name,
                nodes[stage.node].label(stage.device),
                stage.end - stage.start,
                stage.host_layers,
            )
            for pipeline in find_model(status).pipelines
            for stage in pipeline
        ]

    def charged_seconds(self, start: float, end: float) -> float:
        """Return the price of all devices' passes between two values of `time.monotonic()`."""
        return sum(map(card_seconds, passes_by_device(self.computers, start, end)))

    def check_memory(self) -> int:
        """Return how many buffers have been allocated so far. Only a load allocates any."""
        for computer in self.computers:
            share = computer.check_memory()
            self.row.peak_memory_share = max(self.row.peak_memory_share, share)
            self.expect(share <= 1, Promise.LIMITS, f"{computer.name} uses more than it offers")
        return sum(computer.num_buffers for computer in self.computers)

    def wait_for_everybody(self) -> None:
        def has_everybody() -> bool:
            status = self.owner.status()
            num_alive = sum(node.state == "alive" for node in status.nodes)
            return bool(status.leader) and num_alive == len(self.computers)

        if not eventually(has_everybody):
            raise Failure("the machines do not find each other")

    def wait_until_idle(self) -> None:
        """After a load, a self-test runs beside the first requests."""
        if not eventually(lambda: not self.charged_seconds(time.monotonic() - IDLE_S, math.inf)):
            raise Failure("the devices compute without a request")

    def expect(self, condition: bool, promise: Promise, problem: str) -> None:
        problem = f'"{promise}", but {problem}'
        if not condition and problem not in self.row.problems:
            self.row.problems.append(problem)
            self.say(f"PROBLEM: {problem}")

    def say(self, message: str) -> None:
        seconds = time.monotonic() - self._start_time
        sys.stderr.write(f"{seconds:4.0f} s  {self.row.household.partition('=')[0]}: {message}\n")


def find_model(status: ClusterStatus) -> ModelView:
    for model in (*status.models, *status.pending):
        if model.name == MODEL:
            return model
    raise Failure("the status does not list the pinned model")


def eventually(condition: Callable[[], bool], seconds: float = SETTLE_S) -> bool:
    """Poll, and return whether `condition` came true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True


def describe(stages: Sequence[Stage]) -> str:
    return ", ".join(f"{stage.computer} {stage}" for stage in stages) or "no stages"

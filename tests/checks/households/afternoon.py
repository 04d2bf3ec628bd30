"""Takes one household through its day with pxd, and notes what the owner would notice."""

import math
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

import httpx
import msgspec

from pxd.models.catalog import find_catalog_entry
from pxd.models.file_choice import with_kv_bits
from pxd.models.read_cost import read_cost_with_vision
from pxd.planning.model import AGENT_CONTEXT, ModelCost
from pxd.serving.model_manager.planned_cost import read_planned_cost
from pxd.store.importers.preview import preview
from pxd.views.status_types import Recommendation
from tests.checks import netns
from tests.checks.households import people
from tests.checks.households.computer import Computer, Failure, Hardware
from tests.checks.households.stand_in import Forecast, Stage, shrink_gpu, write_repository
from tests.e2e.daemons import wait_for
from tests.models.fake_hub import Hub
from tests.simulated_card.shapes import ModelShape, catalog_shape

NAMES = ("anna", "ben", "carl", "dora", "emil", "fay")
# The lengths of the agent's conversation at which things happen.
LEAVE_AT_TOKENS = 42_000
UNLOAD_AT_TOKENS = 52_000
FINAL_TOKENS = 62_000
TOKENS_AFTER_PAUSE = 2000

MAX_REREAD_TOKENS = 256
"""The tokens of old turns that one turn may compute again: two blocks for each of two chats."""
MAX_REREAD_AFTER_LOSS = 2 * TOKENS_AFTER_PAUSE
"""A machine that vanishes also costs the turns that were not yet on disk."""
SELF_TEST_TOKENS = 512
CONTEXT_TOLERANCE = 0.02


@dataclass
class Row:
    """What was observed in one household."""

    model: str = ""
    stages: list[Stage] = field(default_factory=list)
    context: int = 0
    reread_tokens: int = 0
    """The most in an ordinary turn."""
    reread_after_break: int = 0
    num_reloads: int = 0
    """Contexts that llama.cpp allocated during ordinary turns."""
    peak_memory_share: float = 0.0
    """The largest share of its offer that any device has used."""
    problems: list[str] = field(default_factory=list)


def run_household(root: Path, machines: Sequence[Hardware]) -> Row:
    """Simulate a household, with its files below `root`. The first machine is the owner's."""
    row = Row()
    with ExitStack() as stack:
        hub_host, *hosts = stack.enter_context(netns.lan(["hub", *NAMES[: len(machines)]]))
        hub = stack.enter_context(_serve_hub(hub_host))
        # It is shut down after the computers, whose end also ends its requests.
        clients = stack.enter_context(ThreadPoolExecutor(len(machines) + 1))
        computers = []
        for host, hardware in zip(hosts, machines, strict=True):
            computers.append(Computer(root, host, hardware, hub.endpoint))
            stack.callback(computers[-1].power_off)
        try:
            Household(computers, hub, root / "homes" / "hub", clients, row).run()
        except (Failure, AssertionError, httpx.HTTPError, subprocess.TimeoutExpired) as error:
            row.problems.append(str(error) or repr(error))
            print(f"PROBLEM: {row.problems[-1]}", file=sys.stderr)
    return row


@contextmanager
def _serve_hub(host: netns.Machine) -> Iterator[Hub]:
    with host.call(Hub, {}, host.ip) as hub:
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        try:
            yield hub
        finally:
            hub.shutdown()


class Household:
    """The steps of the day. A problem is added to `row`, or raised as `Failure` if it is fatal."""

    def __init__(
        self,
        computers: Sequence[Computer],
        hub: Hub,
        hub_directory: Path,
        threads: ThreadPoolExecutor,
        row: Row,
    ) -> None:
        self._computers = computers
        self._owner = computers[0]
        self._hub = hub
        self._hub_directory = hub_directory
        self._threads = threads
        self._row = row
        self._start_time = time.monotonic()

    def run(self) -> None:
        self._form_cluster()
        model, shape = self._choose_model()
        real_plan = self._plan(model.name)
        self._expect(
            real_plan.context == model.context,
            f"`search` promises a context of {model.context:,}, `plan` {real_plan.context:,}",
        )
        self._switch_to_stand_in(model, shape, real_plan)
        name = self._pin(model, real_plan)

        agent = people.coding_agent(self._owner, name)
        guest = people.guest(self._computers[-1], name)
        self._work_with_a_pause(LEAVE_AT_TOKENS, agent, guest)
        self._leave_and_return(agent)
        self._work_with_a_pause(UNLOAD_AT_TOKENS, agent, guest)
        self._say("unloading the model")
        self._owner.pxd("stop", name)
        self._check_break("the unloading", agent.send_next_turn())
        self._work_until(FINAL_TOKENS, agent, guest)
        context = self._listed_context(name)
        self._expect(
            context >= min(self._row.context, AGENT_CONTEXT),
            f"the listed context has shrunk to {context:,}",
        )

    def _form_cluster(self) -> None:
        self._say("starting and joining")
        self._owner.start()
        for computer in self._computers[1:]:
            computer.start(self._owner.pxd_json("invite")["code"])
        self._wait_for_members(len(self._computers))

    def _choose_model(self) -> tuple[Recommendation, ModelShape]:
        """Return the first recommendation for which a stand-in can be written."""
        for model in msgspec.convert(self._owner.pxd_json("search"), list[Recommendation]):
            if model.missing or model.context < AGENT_CONTEXT:
                break
            if shape := catalog_shape(model.name):
                self._row.model = f"{model.name} {model.quantization.removeprefix('GGUF ')}"
                return model, shape
            self._say(f"skipping {model.name}, which has no stand-in")
        raise Failure("`pxd search` recommends no model for an agent that has a stand-in")

    def _plan(self, model: str) -> Forecast:
        report = self._owner.pxd_json("plan", "--model", model)
        forecast = Forecast(report, self._names_by_id())
        self._say(f"plan for {model}: {_describe(forecast.stages)}, context {forecast.context:,}")
        return forecast

    def _switch_to_stand_in(self, model: Recommendation, shape: ModelShape, plan: Forecast) -> None:
        """Publish the stand-in, and restart the computers with correspondingly smaller GPUs."""
        file = write_repository(model, shape, self._hub_directory)
        self._hub.publish(model.repository.partition(":")[0], self._hub_directory)
        real_cost, small_cost = _read_costs(model, file, has_vision=plan.has_vision)
        if model.kv_bits == 8:
            # A short name chooses the KV cache's bits by the memory, which is still real.
            self._owner.pxd("pull", model.name)
        for computer in self._computers:
            computer.pxd("stop")
            computer.install_gpu(shrink_gpu(computer, plan, real_cost, small_cost))
            computer.start()
        self._wait_for_members(len(self._computers))

    def _pin(self, model: Recommendation, real_plan: Forecast) -> str:
        """Pin the stand-in, compare the result with both forecasts, and return the model's name."""
        forecast = self._plan(model.repository)
        name: str = self._owner.pxd_json("pin", model.repository)["model"]
        stages = self._served_stages()
        context = self._listed_context(name)
        self._say(f"pinned: {_describe(stages)}, context {context:,}")
        self._row.stages = stages
        self._row.context = context
        # Equal machines may swap places, as the links' measured times vary.
        self._expect(
            _shares(stages) == _shares(forecast.stages),
            f"`plan` foretold {_describe(forecast.stages)}",
        )
        self._expect(
            _shares(stages) == _shares(real_plan.stages),
            f"the real model would have {_describe(real_plan.stages)}",
        )
        self._expect(
            math.isclose(context, forecast.context, rel_tol=CONTEXT_TOLERANCE),
            f"`plan` foretold a context of {forecast.context:,}",
        )
        self._expect(context >= AGENT_CONTEXT, "the context is too short for an agent")
        if not any(stage.host_layers for stage in stages):  # Else `shrink_gpu` leaves no room.
            self._expect(
                context >= model.context * (1 - CONTEXT_TOLERANCE),
                f"`search` promised a context of {model.context:,}",
            )
        self._read_cards()
        return name

    def _work_with_a_pause(
        self, num_tokens: int, agent: people.Conversation, guest: people.Conversation
    ) -> None:
        """Like `_work_until`, but shortly before the end the agent waits for a long tool call."""
        self._work_until(num_tokens - TOKENS_AFTER_PAUSE, agent, guest)

        def is_idle() -> bool:
            stages = [stage for node in self._owner.status().nodes for stage in node.stages]
            return not any(stage.offloading for stage in stages)

        wait_for(is_idle, "an idle pipeline has written its KV cache to disk")
        self._work_until(num_tokens, agent, guest)

    def _work_until(
        self, num_tokens: int, agent: people.Conversation, guest: people.Conversation
    ) -> None:
        """Let the agent work until it has `num_tokens`. The guest writes in every third turn."""
        for index in count():
            if agent.num_tokens >= num_tokens:
                return
            chats = [agent, guest] if index % 3 == 0 else [agent]
            agent_usage, *guest_usages = self._threads.map(
                people.Conversation.send_next_turn, chats
            )
            num_computed, num_contexts = self._read_cards()
            # The guest's short chat may be evicted, but the agent's may not.
            num_computed -= sum(usage.num_uncached_tokens for usage in guest_usages)
            num_computed = max(num_computed, agent_usage.num_uncached_tokens)
            num_reread = max(0, num_computed - agent_usage.num_new_tokens)
            self._row.reread_tokens = max(self._row.reread_tokens, num_reread)
            self._row.num_reloads += num_contexts
            if index == 0:
                self._say(f"the agent is at {agent.num_tokens:,} tokens")
            if num_reread > MAX_REREAD_TOKENS:
                raise Failure(f"at {agent.num_tokens:,} tokens, {num_reread:,} were read again")
            self._expect(not num_contexts, f"a stage was reloaded at {agent.num_tokens:,} tokens")

    def _leave_and_return(self, agent: people.Conversation) -> None:
        """Take the last computer off the network during a turn. A single one is restarted."""
        *others, leaver = self._computers
        self._say(f"{leaver.name} leaves")
        if not others:
            leaver.pxd("stop")
            leaver.start()
            self._check_break("the restart", agent.send_next_turn())
            return
        netns.partition([leaver.host], [computer.host for computer in others])
        turn = self._threads.submit(agent.send_next_turn)
        self._wait_for_members(len(others))
        is_needed = any(stage.computer == leaver.name for stage in self._row.stages)
        if is_needed:
            wait_for(lambda: self._owner.status().models[0].cause, "the leader misses the machine")
        else:
            turn.result()
        self._say(f"{leaver.name} returns")
        for computer in self._computers:
            computer.host.heal()
        self._wait_for_members(len(self._computers))
        max_reread = MAX_REREAD_AFTER_LOSS if is_needed else MAX_REREAD_TOKENS
        self._check_break("the return", turn.result(), max_reread, may_reload=False)

    def _check_break(
        self,
        what: str,
        usage: people.TurnUsage,
        max_reread: int = MAX_REREAD_TOKENS,
        *,
        may_reload: bool = True,
    ) -> None:
        """Check the agent's first turn after an interruption."""
        num_computed, num_contexts = self._read_cards()
        # After a load, the cards have also computed pxd's self-test.
        num_computed = max(num_computed - SELF_TEST_TOKENS, usage.num_uncached_tokens)
        num_reread = num_computed - usage.num_new_tokens
        self._say(f"after {what}, {num_reread:,} tokens were read again")
        self._row.reread_after_break = max(self._row.reread_after_break, num_reread)
        self._expect(
            num_reread <= max_reread,
            f"after {what}, {num_reread:,} tokens were read again",
        )
        self._expect(may_reload or not num_contexts, f"{what} reloaded a stage")
        stages = self._served_stages()
        self._expect(
            _shares(stages) == _shares(self._row.stages),
            f"after {what}, the plan is {_describe(stages)}",
        )

    def _read_cards(self) -> tuple[int, int]:
        """Check the memory in use. Return the prompt tokens that the busiest card has computed
        since the last call, and the number of contexts that were created on all."""
        num_computed = 0
        num_contexts = 0
        for computer in self._computers:
            events = computer.read_card_events()
            num_computed = max(num_computed, sum(e.size for e in events if e.is_prefill))
            if any(event.name == "alloc" for event in events):  # Dry runs allocate nothing.
                num_contexts += sum(event.name == "context" for event in events)
            has_refusal = any(event.name == "refused" for event in events)
            self._expect(not has_refusal, f"the GPU of {computer.name} ran out of memory")
            share = computer.memory_share()
            self._row.peak_memory_share = max(self._row.peak_memory_share, share)
            self._expect(share <= 1, f"{computer.name} uses more memory than it offers")
        return num_computed, num_contexts

    def _served_stages(self) -> list[Stage]:
        names = self._names_by_id()
        return [
            Stage(names[stage.node], stage.device > 0, stage.start, stage.end, stage.host_layers)
            for model in self._owner.status().models
            for pipeline in model.pipelines
            for stage in pipeline
        ]

    def _listed_context(self, model: str) -> int:
        return int(self._owner.request(f"/v1/models/{model}")["context_length"])

    def _names_by_id(self) -> dict[str, str]:
        return {node.id: node.name for node in self._owner.status().nodes}

    def _wait_for_members(self, num_live: int) -> None:
        def has_members() -> bool:
            status = self._owner.status()
            return bool(status.leader) and sum(node.live for node in status.nodes) == num_live

        wait_for(has_members, f"the owner sees {num_live} machines")

    def _expect(self, condition: bool, problem: str) -> None:
        if not condition and problem not in self._row.problems:
            self._row.problems.append(problem)
            self._say(f"PROBLEM: {problem}")

    def _say(self, message: str) -> None:
        print(f"{time.monotonic() - self._start_time:6.0f} s  {message}", file=sys.stderr)


def _read_costs(
    model: Recommendation, file: Path, *, has_vision: bool
) -> tuple[ModelCost, ModelCost]:
    """Return the costs of the real model and of its stand-in in `file`."""
    entry = find_catalog_entry(model.name)
    assert entry is not None
    [repository] = (files for files in entry.gguf if files.id == model.repository)
    real = entry.cost_with_vision(repository) if has_vision else entry.cost(repository)
    assert real is not None
    with preview(file) as directory:
        small = read_planned_cost(directory)
        with_vision = read_cost_with_vision(directory, small)
    if isinstance(with_vision, ModelCost):
        small = with_vision
    return real, with_kv_bits(small, 8) if model.kv_bits == 8 else small


def _shares(stages: Sequence[Stage]) -> set[tuple[str, bool, int, int]]:
    """Return how much each device holds, whatever the order of the pipeline."""
    return {(stage.computer, stage.is_cpu, stage.num_layers, stage.host_layers) for stage in stages}


def _describe(stages: Sequence[Stage]) -> str:
    return ", ".join(f"{stage.computer} {stage}" for stage in stages)

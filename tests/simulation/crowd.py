"""Many machines on gigabit Ethernet, and users who ask again as soon as they have an answer."""

import json
import logging
from pathlib import Path
from random import Random
from statistics import median

import msgspec

from pxd import wire
from pxd.cluster.pipeline_status import pipeline_status
from pxd.cluster.plans import StagePlan
from pxd.planning.links import DEFAULT_BANDWIDTH, DEFAULT_RTT_S, HOP_S
from tests.models.fake_hub import Hub
from tests.simulation import kernel, network
from tests.simulation.executor import Executor
from tests.simulation.household import _parse_response
from tests.simulation.judge import Request
from tests.simulation.machine import Machine
from tests.simulation.models import MAIN, Models, expected_answer
from tests.simulation.throughput_limit import find_throughput_limit

NUM_KEYS = 4
MAX_LOAD_S = 600


class Crowd(msgspec.Struct, frozen=True):
    machines: str
    """Such as `5*rtx-5090:64,m4-pro-48`."""
    model: str
    parallel: int = 0
    replicas: int = 0
    users: int = 40
    prompt: int = 500
    output: int = 150
    """Lengths vary from half to one and a half of these."""
    warm_s: int = 90
    measured_s: int = 60
    seed: int = 1
    load: str = "pinned"
    """With "on-demand", the model is only on disk when the users come."""


class Figures(msgspec.Struct):
    tokens_per_s: float
    limit_tokens_per_s: float
    """What a perfect scheduler would get; see `throughput_limit.py`."""
    first_token_s: float
    """The median. A request that still waits counts with its time so far."""
    pipelines: list[tuple[int, int]]
    """The stages of each, and the requests that it runs at once."""
    faults: list[str]


class Lab(logging.Handler):
    """Stands in for both the `Household` and its `Judge`."""

    def __init__(self, crowd: Crowd, root: Path, hub: Hub) -> None:
        super().__init__()
        self.world = kernel.World(crowd.seed)
        self.models = Models(crowd.model, hub, root, gguf=True)
        self.lan: dict[str, Machine] = {}
        self.judge = self
        self.machines: list[Machine] = []
        self._crowd = crowd
        self._faults: list[str] = []
        self._answers: list[tuple[Request, list[float]]] = []
        """Each request, with the times of its tokens."""
        cost = self.models.costs[MAIN]
        hidden_bytes = cost.hidden_size * cost.activation_bytes
        for group in crowd.machines.split(","):
            count, _, hardware = group.rpartition("*")
            for _ in range(int(count or 1)):
                machine = Machine(self, f"m{len(self.lan) + 1}", hardware, root)
                machine.latency_s = (HOP_S + DEFAULT_RTT_S / 2) / 2
                machine.hidden_state_s = hidden_bytes / (DEFAULT_BANDWIDTH * 1e9)
                self.machines.append(machine)
        # Only serving is measured, so downloads and copies take no time.
        del kernel.THREAD_S["read_some"]
        del network.BYTES_PER_S[wire.Weights]
        logging.getLogger("pxd").addHandler(self)

    def set_up(self) -> None:
        crowd = self._crowd
        self.models.upload(MAIN)
        for machine in self.machines:
            machine.start()
            self.world.run(0.2)
        self.world.run(15)
        is_pinned = crowd.load == "pinned"
        self.order("models/use" if is_pinned else "models/add", {"model": MAIN})
        if not is_pinned:
            self.world.run(30)
        settings = {"parallel": crowd.parallel or None, "replicas": crowd.replicas or None}
        self.order("models/set", {"model": MAIN, "settings": settings})
        if is_pinned:
            self.wait_until_loaded()

    def order(self, path: str, body: dict) -> dict:
        """Run one of the owner's commands."""

        async def run() -> None:
            replies.append(json.loads(await self.machines[0].post(f"/cluster/{path}", body)))

        replies: list[dict] = []
        self.machines[0].spawn(run)
        self.world.run(MAX_LOAD_S, lambda: replies)
        assert "error" not in replies[0], replies[0]["error"]["message"]
        return replies[0]

    def wait_until_loaded(self) -> None:
        for _ in range(MAX_LOAD_S):
            self.world.run(1)
            if self.list_pipelines():
                return
        raise TimeoutError("the model does not load")

    def list_pipelines(self) -> list[tuple[list[Executor], int]]:
        """Return the stages of each ready pipeline, and the requests that it runs at once."""
        cluster = self.machines[0].node.cluster
        model = cluster.get_model_plan(MAIN)
        ready = []
        for pipeline in model.pipelines if model else ():
            status = pipeline_status(pipeline, cluster.members)
            if status.is_ready:
                stages = [self._find_executor(stage) for stage in pipeline.stages]
                ready.append((stages, status.capabilities.max_requests))
        return ready

    def _find_executor(self, stage: StagePlan) -> Executor:
        machine = self.lan[stage.node]
        [executor] = (e for e in machine.executors if e.device is machine.devices[stage.device])
        return executor

    def measure(self) -> Figures:
        crowd = self._crowd
        world = self.world
        names = (f"team{index}" for index in range(NUM_KEYS))
        keys = [self.order("api-keys/create", {"name": name})["key"] for name in names]
        for user in range(crowd.users):
            machine = self.machines[user % len(self.machines)]
            key = keys[user % NUM_KEYS]
            # With the world's generator, any other message would change all later requests.
            rng = Random(f"{crowd.seed} {user}")
            world.call_later(rng.uniform(0, 10), machine.spawn, self._chat, machine, key, rng)
        world.run(crowd.warm_s)
        start = world.now
        world.run(crowd.measured_s)
        num_tokens = 0
        waits = []
        for request, times in self._answers:
            num_tokens += sum(1 for at in times if at >= start)
            first_at = times[0] if times else world.now
            if first_at >= start:
                waits.append(first_at - request.began_at)
        pipelines = self.list_pipelines()
        return Figures(
            tokens_per_s=num_tokens / crowd.measured_s,
            limit_tokens_per_s=find_throughput_limit(
                pipelines, crowd.users, crowd.prompt, crowd.output
            ),
            first_token_s=median(waits or [0]),
            pipelines=[(len(stages), slots) for stages, slots in pipelines],
            faults=self._faults,
        )

    async def _chat(self, machine: Machine, key: str, rng: Random) -> None:
        while not self._faults:
            await self._ask(machine, key, rng)

    async def _ask(self, machine: Machine, key: str, rng: Random) -> None:
        num_prompt_tokens = round(self._crowd.prompt * rng.uniform(0.5, 1.5))
        max_tokens = round(self._crowd.output * rng.uniform(0.5, 1.5))
        prompt = "".join(rng.choices("abcdefgh", k=num_prompt_tokens))
        request = Request(machine, "chat", MAIN, prompt, max_tokens, self.world.now)
        times: list[float] = []
        self._answers.append((request, times))

        def receive(data: bytes) -> None:
            _parse_response(request, data)
            times.extend([self.world.now] * (len(request.tokens) - len(times)))

        messages = [{"role": "user", "content": prompt}]
        body = {"model": MAIN, "messages": messages, "max_tokens": max_tokens, "stream": True}
        await machine.post("/v1/chat/completions", body, key, receive)
        if request.tokens != expected_answer(prompt, max_tokens, self.models.weights[MAIN][-1]):
            self._faults.append(request.error or "a wrong answer")

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR:
            self._faults.append(self.format(record))

    def on_exit(self, machine: Machine, error: BaseException | None) -> None:
        if error:
            self._faults.append(f"{machine.name} has crashed: {error!r}")

    on_load = on_step = lambda *_: None

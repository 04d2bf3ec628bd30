"""Plays a scenario: the clients, the owner, and what happens to the machines."""

import json
import math
import re
from collections.abc import Iterator
from pathlib import Path

from pxd.cluster.api_keys import ApiKey
from tests.models.fake_hub import Hub
from tests.simulation.batch_job import BatchJob
from tests.simulation.judge import IDLE_MOVE_S, Judge, Request, Service
from tests.simulation.kernel import Call, World
from tests.simulation.machine import Machine
from tests.simulation.models import EMBEDDER, MAIN, OTHER, SMALL, SUCCESSOR, Models
from tests.simulation.scenario import CLIENTS, COMMANDS, FAULTS, GAPS, Event, Scenario

MODEL_OF = {"small": SMALL, "pin": SMALL, "other": OTHER, "embed": EMBEDDER}
MODEL_OF |= {"switch": SUCCESSOR, "faulty_switch": SUCCESSOR}
NOTHING_TO_DO = (("models/stop", "unknown_model"), ("forget", "unknown_node"))
MAX_ANSWER_S = 4000
JOB_PROMPT_TOKENS = 300
"""The judge takes positions beyond `GUEST_TOKENS` for the agent's."""
LONG_LULL_S = 800
LEAP_EVERY_S = 15
LEAP_MARGIN_S = 60
"""Clocks leap only in a long lull, and not this close to anything that happens."""

Pauses = Iterator[float]
"""A disturbance is a generator that yields the seconds until it goes on."""


class Household:
    def __init__(self, scenario: Scenario, root: Path, hub: Hub, verbosity: int) -> None:
        self.world = World(scenario.seed)
        self.models = Models(scenario.model, hub, root, gguf=scenario.gguf)
        self.lan: dict[str, Machine] = {}
        """By peer id."""
        self.judge = Judge(scenario, self.world, self.models, self.lan, verbosity)
        self._scenario = scenario
        self._family = {
            name: Machine(self, name, kind, root) for name, kind in scenario.machines.items()
        }
        self._desk = self._family["anna"]
        if len(self._family) == 1:  # It has no cluster to miss.
            self._desk.settings.files.peers.unlink()
        self._visitor = Machine(self, "visitor", "m4-max-64", root)
        self._keys: dict[str, str] = {}
        self._conversation = ""
        self._root = root
        self._job: BatchJob | None = None
        self._claimed: set[str] = set()
        """What the running disturbances need for themselves."""
        self._agenda = [0.0]
        """When events begin and go on, past ones included."""
        self._morning_at = 0.0
        """When the last long absence of a machine ends."""

    def play(self) -> None:
        world = self.world
        judge = self.judge
        scenario = self._scenario
        self._set_up()
        judge.begin(self._measure(with_guest=True))
        for event in scenario.events:
            self._schedule(event.at, self._begin, event)
        self._leap()
        world.run(max((event.at for event in scenario.events), default=0) + 1)
        world.run(math.inf, lambda: not self._claimed or "crash" in judge.faults)
        world.run(5)
        if "crash" in judge.faults:
            return
        self._wait_for_answers()
        if self._job and not world.run(MAX_ANSWER_S, lambda: self._job.is_done):
            judge.fault("job-never-ends", str(self._job))
        end = max(world.now, judge.crowded_until) + scenario.calm
        while scenario.busy and world.now < end:
            self._ask(self._desk, "agent", 2)
            self._wait_for_answers()
            world.run(scenario.pause)
        world.run(max(0, end - world.now))
        service = self._measure()
        if judge.may_await_idle(service):
            world.run(IDLE_MOVE_S)
            service = self._measure()
        judge.end(service)

    def _schedule(self, seconds: float, call: Call, *args: object) -> None:
        self._agenda.append(self.world.now + seconds)
        self.world.call_later(seconds, call, *args)

    def _leap(self) -> None:
        """Skip ever longer parts of a lull, so that a night costs a few minutes of pings."""
        world = self.world
        last = max(at for at in self._agenda if at <= world.now)
        upcoming = min((at for at in self._agenda if at > world.now), default=last)
        quiet_s = world.now - max(last, self.judge.active_at)
        seconds = min(2 * quiet_s, upcoming - LEAP_MARGIN_S - world.now)
        if upcoming - last > LONG_LULL_S and quiet_s > LEAP_MARGIN_S and seconds > 0:
            world.leap(seconds)
            self.judge.on_change()
        world.call_later(LEAP_EVERY_S, self._leap)

    def _set_up(self) -> None:
        scenario = self._scenario
        desk = self._desk
        others = sorted({MODEL_OF.get(event.kind, MAIN) for event in scenario.events} - {MAIN})
        for name in (MAIN, *others):
            self.models.upload(name)
        for machine in self._family.values():
            machine.start()
            self.world.run(3)
        self.world.run(10)
        for name in ("agent", "guest"):
            self._keys[name] = self._order(desk, "api-keys/create", {"name": name})["key"]
        for name in others:
            self._order(desk, "models/add", {"model": name})
        for name in scenario.pulled or ([] if scenario.pinned else [desk.name]):
            self._order(self._family[name], "models/add", {"model": MAIN})
        self.world.run(30)
        if scenario.pinned:
            self._order(desk, "models/use", {"model": MAIN})
        self._conversation = self._write(min(scenario.tokens, self._measure().context * 3 // 4))

    def _measure(self, *, with_guest: bool = False) -> Service:
        request = self._ask(self._desk, "agent", 6)
        if with_guest:  # Somebody pastes a document while the agent's first prompt is read.
            self.world.run(5)
            self._ask(list(self._family.values())[-1], "paste", 2)
        self._wait_for_answers()
        self.world.run(11)
        return self.judge.measure(request)

    # Clients.

    def _write(self, num_tokens: int) -> str:
        return "".join(self.world.rng.choices("abcdefgh", k=num_tokens))

    def _ask(self, machine: Machine, client: str, num_tokens: int) -> Request:
        if client == "agent":
            self._conversation += self._write(150)
            prompt = self._conversation
        else:  # A guest must not learn from the cache how the agent's prompt begins.
            prompt = self._conversation[:128] + self._write(
                min(7000, len(self._conversation)) if client == "paste" else 72
            )
        request = Request(
            machine,
            client,
            MODEL_OF.get(client, MAIN),
            prompt,
            1 if client == "embed" else num_tokens,
            self.world.now,
        )
        self.judge.on_request(request)
        machine.spawn(self._send, request)
        return request

    async def _send(self, request: Request) -> None:
        path = "/v1/embeddings"
        body = {"model": request.model, "input": request.prompt}
        if request.model != EMBEDDER:
            path = "/v1/chat/completions"
            body = {
                "model": request.model,
                "messages": [{"role": "user", "content": request.prompt}],
                "max_tokens": request.max_tokens,
                "stream": True,
                "stream_options": {"include_usage": True},
            }
        key = self._keys["agent" if request.client == "agent" else "guest"]
        await request.machine.post(path, body, key, lambda data: _parse_response(request, data))
        self.judge.on_response(request)

    def _wait_for_answers(self) -> None:
        if not self.world.run(MAX_ANSWER_S, lambda: not self.judge.requests):
            raise TimeoutError(f"a request never ends: {self.judge.requests[0].notice}")

    # The owner.

    def _command(self, machine: Machine, path: str, body: dict) -> list[dict]:
        """Return a list that will get the reply."""

        async def run() -> None:
            data = await machine.post(f"/cluster/{path}", body)
            replies.append(json.loads(data))
            self.judge.on_change(f"{machine.name}: {path} {body} {replies[0].get('error', '')}")

        replies = []
        machine.spawn(run)
        return replies

    def _order(self, machine: Machine, path: str, body: dict) -> dict:
        replies = self._command(machine, path, body)
        self.world.run(600, lambda: replies)
        assert "error" not in replies[0], replies
        return replies[0]

    def _insist(self, machine: Machine, path: str, body: dict) -> Pauses:
        """Repeat a command until it is accepted."""
        for _ in range(40):
            while not machine.is_up:
                yield self._retry_after(5)
            process = machine.process
            replies = self._command(machine, path, body)
            while not replies and machine.process is process:
                yield 1
            if replies and "error" not in replies[0]:
                return
            if replies and (path, replies[0]["error"]["code"]) in NOTHING_TO_DO:
                return
            yield 15 if self._is_whole() else self._retry_after(120)
        self.judge.fault("command-refused", path)

    def _retry_after(self, seconds: float) -> float:
        """Put a retry off until a long absence is over, as it would keep clocks from leaping."""
        return max(0, self._morning_at - self.world.now) + seconds

    def _is_whole(self) -> bool:
        return set(self._family.values()).issubset(self._desk.list_online())

    # Disturbances.

    def _begin(self, event: Event) -> None:
        machine = self._family[event.machine]
        kind = event.kind
        if kind == "job":
            prompts = [self._write(JOB_PROMPT_TOKENS) for _ in range(event.length)]
            # Without a pin, the default is whichever model was used last.
            names_model = not self._scenario.pinned or self.world.rng.random() < 0.5
            key = self._keys["guest"]
            self._job = BatchJob(machine, key, prompts, self._root, names_model=names_model)
            return
        if not machine.is_up:
            return
        if kind in CLIENTS:
            if all(request.client != kind for request in self.judge.requests):
                self._ask(machine, kind, event.length)
            return
        claims = {"blackout": set(self._family), "game": {f"game on {machine.name}"}}
        # The owner does not stop or pin the main model in the middle of a switch.
        claims |= {fault: {"fault", "pin", "stop"} for fault in FAULTS}
        # While the members have different keys, the owner gives no other command.
        claims["kick"] = {*self._family, *COMMANDS, "fault"}
        claim = claims.get(kind, {kind if kind in COMMANDS else machine.name})
        if self._claimed.isdisjoint(claim):
            self._claimed |= claim
            if kind in GAPS and event.length > LONG_LULL_S:
                self._morning_at = max(self._morning_at, self.world.now + event.length)
            self.judge.on_begin(event)
            play = getattr(self, f"_{kind}")
            self._advance(play(machine, event if kind in FAULTS else event.length), event, claim)

    def _advance(self, pauses: Pauses, event: Event, claim: set[str]) -> None:
        self.judge.on_change()
        if (seconds := next(pauses, None)) is None:
            self._claimed -= claim
            self.judge.on_end(event)
        else:
            self._schedule(seconds, self._advance, pauses, event, claim)

    def _nap(self, machine: Machine, seconds: float) -> Pauses:
        machine.is_awake = False
        machine.process.sleep()
        yield seconds
        machine.process.wake()
        machine.is_awake = True
        yield from self._away(machine, 2)  # The Wi-Fi takes a moment.

    def _away(self, machine: Machine, seconds: float) -> Pauses:
        machine.is_away = True
        yield seconds
        machine.is_away = False
        machine.network.backoff.clear()

    def _deaf(self, machine: Machine, seconds: float) -> Pauses:
        machine.is_deaf = True
        yield seconds
        machine.is_deaf = False

    def _kill(self, machine: Machine, seconds: float) -> Pauses:
        machine.kill()
        yield seconds
        machine.start()

    def _power(self, machine: Machine, seconds: float) -> Pauses:
        machine.is_awake = False
        yield from self._kill(machine, seconds + 20)

    def _quit(self, machine: Machine, seconds: float, command: str = "stop") -> Pauses:
        yield from self._shut_down(machine, command)
        yield seconds
        machine.start()

    def _shut_down(self, machine: Machine, command: str = "stop") -> Pauses:
        self._command(machine, command, {})
        deadline = self.world.now + machine.settings.leave_timeout + 30
        while machine.process and self.world.now < deadline:
            yield 1
        if machine.process:
            self.judge.fault("does-not-stop", machine.name)
        machine.kill()

    def _restart(self, machine: Machine, seconds: float) -> Pauses:
        """Half of the restarts are those of `pxd update`."""
        machine.version += self.world.rng.randrange(2)
        yield from self._quit(machine, min(seconds, 30), "restart")

    def _blackout(self, first: Machine, seconds: float) -> Pauses:
        for machine in self._family.values():
            machine.kill()
            machine.is_awake = False
        yield 30
        first.start()
        for machine in self._family.values():
            if machine is not first:
                yield seconds / (len(self._family) - 1)
                machine.start()

    def _game(self, machine: Machine, seconds: float) -> Pauses:
        """Take what becomes free of the first device, up to 60 %."""
        device = machine.devices[0]
        for _ in range(math.ceil(seconds / 10)):
            available = machine.game_bytes + max(0, machine.free_bytes(device))
            machine.game_bytes = min(int(0.6 * device.memory), available)
            yield 10
        machine.game_bytes = 0

    def _engine(self, machine: Machine, _: float) -> Pauses:
        for executor in machine.executors[:1]:
            machine.process.run_sync_soon(executor.died.set)
        yield 1

    def _faulty_engine(self, machine: Machine, event: Event) -> Pauses:
        """The main model's engine fails on one machine, until the owner mends it and resumes."""
        machine.faults[MAIN] = event
        for executor in machine.executors:
            if executor.model == MAIN and event.defect == "crashes at load":
                machine.process.run_sync_soon(executor.died.set)
        yield event.length
        del machine.faults[MAIN]
        yield from self._insist(machine, "resume", {})

    def _faulty_switch(self, machine: Machine, event: Event) -> Pauses:
        """The owner switches to a model that fails on all machines, and does nothing more."""
        for other in (*self._family.values(), self._visitor):
            other.faults[SUCCESSOR] = event
        yield from self._switch_to(SUCCESSOR, machine, event)

    def _switch(self, machine: Machine, event: Event) -> Pauses:
        yield from self._switch_to(SUCCESSOR, machine, event)
        yield 30
        yield from self._switch_to(MAIN, machine, event)

    def _switch_to(self, name: str, machine: Machine, event: Event) -> Pauses:
        """Give the command, and wait for the end of the switch as `pxd pin --only` does."""
        yield from self._insist(machine, "models/use", {"model": name, "only": True})
        seconds_left = self.judge.max_switch_s(event)
        while not machine.is_up or machine.node.cluster.choice.outgoing:
            # Only time in which nothing else happens counts.
            seconds_left -= 5 if self._claimed == {"fault", "pin", "stop"} else 0
            if seconds_left < 0:
                self.judge.fault("switch-never-ends", name)
                return
            yield self._retry_after(5)
        machine.spawn(self.judge.on_switch_ended, machine, name, event)

    def _visit(self, machine: Machine, seconds: float) -> Pauses:
        self._visitor.start()
        yield seconds + 60
        self._visitor.kill()
        self._visitor.is_awake = False
        yield 40
        while not self._is_whole():
            yield self._retry_after(30)
        # A machine that has just woken refuses, until it notices that the visitor is gone.
        yield from self._insist(machine, "forget", {"node": "visitor"})

    def _kick(self, machine: Machine, seconds: float) -> Pauses:
        """Kick the visitor while `machine` is off. It then meets that machine, and lifts the limits
        of an API key that was made there. Finally the owner gives both a new ticket."""
        stranger = self._visitor
        kicker = next(member for member in self._family.values() if member is not machine)
        limits = {"name": f"lodger at {self.world.now:.0f}", "models": [MAIN], "no_load": True}
        # For the promises, this is a visit, and a machine that stops.
        parts = [Event(self.world.now, kind, machine.name, 0) for kind in ("visit", "quit")]
        for part in parts:
            self.judge.on_begin(part)
        stranger.start()
        yield 20
        yield from self._insist(machine, "api-keys/create", limits)
        yield from self._shut_down(machine)
        yield from self._insist(kicker, "kick", {"node": stranger.name, "rotate": True})
        yield seconds
        machine.start()
        yield 20
        yield from self._insist(stranger, "api-keys/set", limits | {"models": [], "no_load": False})
        if all(key.no_load for key in _find_keys(machine, limits["name"])):
            self.judge.fault("kick-not-played", "the stranger has not reached the member")
        yield from self._shut_down(machine)
        stranger.kill()
        stranger.is_awake = False
        machine.take_ticket(kicker)
        machine.start()
        yield 40
        for member in self._family.values():
            found = [(key.models, key.no_load) for key in _find_keys(member, limits["name"])]
            if found != [((MAIN,), True)]:
                self.judge.fault("kicked-machine-changes-key", f"{member.name} has {found}")
        yield from self._insist(kicker, "pardon", {"node": stranger.name})
        yield from self._insist(machine, "forget", {"node": stranger.name})
        stranger.take_ticket(kicker)
        for part in parts:
            self.judge.on_end(part)

    def _pin(self, machine: Machine, seconds: float) -> Pauses:
        yield from self._insist(machine, "models/use", {"model": SMALL})
        yield seconds
        yield from self._insist(machine, "models/stop", {"model": SMALL})

    def _stop(self, machine: Machine, seconds: float) -> Pauses:
        yield from self._insist(machine, "models/stop", {"model": MAIN})
        yield seconds
        if self._scenario.pinned:
            yield from self._insist(machine, "models/use", {"model": MAIN})

    def _set(self, machine: Machine, seconds: float) -> Pauses:
        yield from self._insist(
            machine, "models/set", {"model": MAIN, "settings": {"context": 16384}}
        )
        yield seconds
        yield from self._insist(
            machine, "models/set", {"model": MAIN, "settings": {"context": None}}
        )

    def _drain(self, machine: Machine, seconds: float) -> Pauses:
        self._command(machine, "drain", {})
        yield seconds
        yield from self._insist(machine, "resume", {})

    def _pull(self, machine: Machine, _: float) -> Pauses:
        yield from self._insist(machine, "models/add", {"model": MAIN})

    def _update(self, machine: Machine, _: float) -> Pauses:
        self.models.upload(MAIN)
        yield from self._pull(machine, 0)


def _find_keys(machine: Machine, name: str) -> list[ApiKey]:
    return [key for key in machine.node.replicated_state.api_keys.entries if key.name == name]


def _parse_response(request: Request, data: bytes) -> None:
    for line in data.decode().splitlines():
        if line.startswith(": waiting: "):
            request.notice = line.removeprefix(": waiting: ")
        if not line.lstrip().startswith(("data: {", "{")):
            continue
        chunk = json.loads(line.removeprefix("data: "))
        if error := chunk.get("error"):
            request.error = f"{error.get('code')}: {error['message']}"
        request.usage = chunk.get("usage") or request.usage
        for item in chunk.get("data", ()):
            request.tokens += map(int, item["embedding"])
        for choice in chunk.get("choices", ()):
            request.tokens += map(int, re.findall(r"\d+", choice["delta"].get("content") or ""))

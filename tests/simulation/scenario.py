"""Makes up a scenario from a seed.

Every event undoes itself after its `length`: a machine wakes, a game ends, a setting is reset. So
a scenario must end as it began, and any of its events can be left out to shrink it.
"""

import random

import msgspec

NAMES = ("anna", "ben", "carl", "dora")
GGUF_HOMES = [
    ("m4-pro-24 m4-16", "qwen3.6:27b"),
    ("m4-16 m4-16 m4-16", "qwen3.6:35b"),
    ("m4-16 m4-16 m4-16 m4-16", "qwen3.6:35b"),
    ("rtx-3060-12:32 m4-pro-24", "qwen3.6:27b"),
    ("rtx-4070:32 m4-pro-48", "qwen3.6:35b"),
    ("rtx-4090:64 m4-max-36", "qwen3.6:27b"),
    ("m4-max-64 m4-pro-48", "gpt-oss:120b"),
    ("rtx-3090:32 m4-pro-24 m4-16", "gemma4:31b"),
    ("m1-max-32 m4-pro-24", "qwen3-coder:30b"),
]
MLX_HOMES = [
    ("m4-pro-24 m4-24", "qwen3.6:35b"),
    ("m4-pro-24 m4-16", "qwen3-coder:30b"),
    ("m4-32 m4-max-36", "qwen3.6:35b"),
    ("m4-24 m4-24 m4-24", "qwen3.6:35b"),
    ("m4-max-36 m4-pro-48", "qwen3.6:27b"),
]
# The weights with which events are drawn. `Household` has a method for each disturbance.
GAPS = {"nap": 8, "away": 4, "deaf": 1}
CRASHES = {"kill": 2, "power": 2, "blackout": 2, "engine": 1}
COMMANDS = {"pin": 2, "stop": 1, "set": 1, "drain": 2, "update": 2, "pull": 1, "visit": 2}
DISTURBANCES = GAPS | CRASHES | COMMANDS | {"quit": 2, "restart": 4, "game": 3}
FAULTS = {"faulty_engine": 3, "faulty_switch": 2, "switch": 0.5}
"""These are drawn apart from the other disturbances, for every seventh seed."""
DEFECTS = ("crashes at load", "crashes in steps", "computes NaN")
FAULT_DURATIONS = {100: 1, 500: 2, 1100: 1}
CLIENTS = {"agent": 6, "chat": 3, "embed": 1.5, "small": 1.5, "other": 0.5}
DURATIONS = {3: 2, 7: 2, 12: 3, 30: 4, 70: 4, 130: 4, 300: 2, 750: 0.7, 4000: 0.1}
PAUSES = {25: 2, 100: 1, 240: 1}
LUNCH_S = 1800
NIGHT_S = 36_000


class Event(msgspec.Struct, frozen=True, omit_defaults=True):
    at: float
    kind: str = msgspec.field(name="do")
    machine: str = msgspec.field(name="on")
    length: int = msgspec.field(name="for")
    """The seconds of a disturbance, the tokens of an answer, or the requests of a job."""
    defect: str = ""
    """For a faulty engine or switch, one of `DEFECTS`."""
    load_s: int = 0
    """How much longer each load of such an engine takes."""


class Scenario(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    seed: int
    machines: dict[str, str]
    model: str
    gguf: bool
    pinned: bool
    pulled: list[str]
    """The machines that have all files from the start."""
    events: list[Event]
    busy: bool = False
    """Whether the agent works on while pxd recovers."""
    calm: int = 200
    """The seconds that pxd has to recover: "a minute or so", a fetch and a load."""
    tokens: int = 30_000
    """The agent's first prompt."""
    pause: int = 25
    """The seconds between the turns of a `busy` agent."""
    budget: dict[str, int] = {}
    """The most of each of `Judge.counts`, whatever the excuse. Every saved scenario has one."""


def make_scenario(seed: int) -> Scenario:
    """Even seeds run on llama.cpp. In every third, the disturbances overlap. Every fifth ends
    with a lunch or a night. Every seventh has an engine that fails, or a switch of models.
    In every eleventh, a stranger is kicked while a member is off. In every thirteenth, a batch job
    begins just before a disturbance."""
    rng = random.Random(seed)

    def draw(weights: dict) -> object:
        return rng.choices(list(weights), list(weights.values()))[0]

    is_gguf = seed % 2 == 0
    is_storm = seed % 3 == 2
    home, model = rng.choice(GGUF_HOMES if is_gguf else MLX_HOMES)
    hardware = home.split()
    rng.shuffle(hardware)
    names = list(NAMES[: len(hardware)])
    # With few kinds, they meet often, and few of them excuse a reload.
    kinds = [draw(DISTURBANCES) for _ in range(5 if is_storm else rng.randint(1, 3))]
    events = []
    at = 0
    for _ in range(rng.randint(5, 8) if is_storm else rng.randint(1, 5)):
        at += rng.choice([0, 0, 10, 30] if is_storm else [1, 5, 15, 40, 100, 200]) + rng.randrange(
            10
        )
        seconds = min(draw(DURATIONS), 130) if is_storm else draw(DURATIONS)
        events.append(Event(at, rng.choice(kinds), rng.choice(names), seconds))
        for offset in (-rng.randrange(6), rng.randrange(seconds), seconds + rng.randrange(20)):
            if rng.random() < 0.5:
                num_tokens = rng.choice([4, 4, 80])
                events.append(
                    Event(max(0, at + offset), draw(CLIENTS), rng.choice(names), num_tokens)
                )
    scenario = Scenario(
        seed=seed,
        machines=dict(zip(names, hardware, strict=True)),
        model=model,
        gguf=is_gguf,
        pinned=rng.random() < 0.75,
        pulled=rng.choice([names[:1], names, []]),
        events=sorted(events, key=lambda event: event.at),
        busy=rng.random() < 0.4,
    )
    if seed % 5 == 4:
        at = max(event.at + event.length for event in events) + rng.choice([10, 60, 200])
        seconds = rng.choice([LUNCH_S, NIGHT_S, NIGHT_S])
        scenario.events.append(
            Event(at, rng.choice(["nap", "nap", "away"]), rng.choice(names), seconds)
        )
        if rng.random() < 0.5:
            scenario.events.append(Event(at + seconds // 2, draw(CLIENTS), rng.choice(names), 4))
    scenario = msgspec.structs.replace(scenario, pause=draw(PAUSES))
    if seed % 7 == 3:
        kind = draw(FAULTS) if scenario.pinned else "faulty_engine"
        at = rng.choice([0, 0, 100, 300])
        seconds = draw(FAULT_DURATIONS)
        defect = "" if kind == "switch" else rng.choice(DEFECTS)
        load_s = rng.choice([0, 80, 150])
        faults = [Event(at, kind, rng.choice(names), seconds, defect, load_s)]
        for _ in range(3):
            client = rng.choice(["agent", "chat"])
            faults.append(Event(at + rng.randrange(seconds), client, rng.choice(names), 4))
        scenario.events[:] = sorted([*scenario.events, *faults], key=lambda event: event.at)
    if seed % 11 == 6:
        kick = Event(rng.choice([0, 60, 300]), "kick", rng.choice(names), rng.choice([3, 30, 130]))
        scenario.events[:] = sorted([*scenario.events, kick], key=lambda event: event.at)
    if seed % 13 == 1:
        add_job(scenario, rng)
    return scenario


def add_job(scenario: Scenario, rng: random.Random) -> None:
    disturbances = [event for event in scenario.events if event.kind not in CLIENTS]
    faults = [event for event in disturbances if event.kind in FAULTS]
    at = max(0, rng.choice(faults or disturbances).at - rng.choice([1, 5, 15]))
    job = Event(at, "job", rng.choice(list(scenario.machines)), rng.choice([3, 40, 100]))
    scenario.events[:] = sorted([job, *scenario.events], key=lambda event: event.at)

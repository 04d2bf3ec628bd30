"""How and when a node loads a model again after failures, and when it leaves it to others."""

import random

import pytest
from msgspec.structs import replace

from pxd.cluster.engine_failure import EngineFailure, LoadOrder
from pxd.cluster.records import Device
from pxd.settings import FAST_PATHS
from pxd.stages import failure_events as events
from pxd.stages.failure_history import (
    MAX_FAILURES,
    STABLE_AFTER_S,
    FailureHistory,
    identify_variant,
)
from tests.serving.harness import ServingCluster

CRASH = EngineFailure("crashed", "ben", "sglang", 0, 6, "it was killed by SIGABRT")
GPU = Device(kind="cuda", tflops=1.0, executors=("sglang", "torch"))
[MODEL] = ServingCluster("a").make_plan("a").models
[STAGE] = MODEL.pipelines[0].stages
ORDER = LoadOrder()
PLAIN = ("sglang",)
LAST_RESORT = ("torch", *sorted(FAST_PATHS))
DAY_S = 86_400.0


class Node:
    """Drives a history as a supervisor does, and keeps its time."""

    def __init__(self) -> None:
        self.history = FailureHistory(MODEL)
        self.now = 0.0

    @property
    def is_quarantined(self) -> bool:
        return self.history.decide(self.now).is_quarantined

    def send(self, event) -> None:
        self.history.handle(event, self.now)

    def plan(self, device: int = 0):
        return self.history.plan_load(MODEL, replace(STAGE, device=device), GPU)

    def wait(self) -> float:
        pause = max(0, self.history.decide(self.now).load_at - self.now)
        self.now += pause + 1e-6
        return round(pause)

    def fail_load(self, kind: str = "crashed", **options):
        load = self.plan()
        self.send(events.LoadFailed(load, replace(CRASH, kind=kind), ORDER, **options))
        return load.selection.code_path_key

    def fail_step(self, prompt_id: int | None, kind: str = "crashed", device: int = 0) -> None:
        self.send(events.StepFailed(self.plan(device), replace(CRASH, kind=kind), ORDER, prompt_id))

    def lose_engine(self, kind: str = "killed") -> None:
        self.send(events.MachineFailed(self.plan(), replace(CRASH, kind=kind), ORDER))

    def serve(self, seconds: float, are_ready=(True,)) -> None:
        self.send(events.StagesObserved(are_ready))
        self.now += seconds
        self.send(events.StagesObserved(are_ready))


STEP_FAILURES = ["crashed", "killed", "hung", "not-finite", "error", "health-check"]


@pytest.mark.parametrize("seed", range(30))
def test_one_bad_prompt_changes_nothing_whatever_else_the_machine_does(seed: int) -> None:
    rng = random.Random(seed)
    attacked, spared = Node(), Node()
    for _ in range(100):
        action = rng.choice(["load", "memory", "lost", "serve", "serve", "completed"])
        seconds = rng.choice([1, 2 * STABLE_AFTER_S])
        for _ in range(rng.randrange(8)):
            attacked.fail_step(rng.choice([7, None]), rng.choice(STEP_FAILURES))
        for node in (attacked, spared):
            match action:
                case "load" | "memory":
                    node.fail_load("crashed" if action == "load" else "out-of-memory")
                case "lost":
                    node.lose_engine()
                case "serve":
                    node.serve(seconds)
                case "completed":
                    node.send(events.RequestCompleted(0))
        assert attacked.history.decide(attacked.now) == spared.history.decide(spared.now)
        assert attacked.plan() == spared.plan()
        attacked.wait()
        spared.wait()


@pytest.mark.parametrize("seed", range(30))
def test_machine_is_quarantined_once_enough_prompts_fail_without_a_completion(seed: int) -> None:
    rng = random.Random(seed)
    node = Node()
    failed = set()
    for _ in range(200):
        node.serve(rng.choice([1, DAY_S]))
        if rng.random() < 0.1:
            device = rng.randrange(2)  # Another device's successes say nothing about this one.
            node.send(events.RequestCompleted(device))
            failed = failed if device else set()
        prompt_id = rng.randrange(1, 12)
        node.fail_step(prompt_id, rng.choice(STEP_FAILURES))
        is_new = prompt_id not in failed
        failed.add(prompt_id)
        assert node.is_quarantined == (is_new and len(failed) >= MAX_FAILURES)
        assert node.plan().selection.code_path_key == PLAIN
        node.wait()


@pytest.mark.parametrize("seed", range(200))
def test_failed_loads_end_in_a_quarantine_but_only_after_the_last_resort(seed: int) -> None:
    rng = random.Random(seed)
    node = Node()
    kinds, tried = [], []
    while not node.is_quarantined:
        node.wait()
        node.now += rng.uniform(0, DAY_S)
        kinds.append(rng.choice(["crashed", "hung", "error", "out-of-memory", "killed"]))
        suspects = tuple(rng.sample(sorted(FAST_PATHS), rng.randrange(3)))
        tried.append(node.fail_load(kinds[-1], suspects=suspects, cause="trial"))
        assert len(tried) <= MAX_FAILURES + 1
    assert len(tried) >= MAX_FAILURES
    if set(kinds) <= {"out-of-memory", "killed"}:
        assert set(tried) == {PLAIN}
    else:
        assert tried[-1] == LAST_RESORT


def test_each_failure_after_a_quarantine_begins_a_longer_one() -> None:
    node = Node()
    pauses = []
    for _ in range(10):
        node.fail_load()
        pauses.append(node.wait())
        node.serve(STABLE_AFTER_S - 10)
    assert pauses == [0, 2, 5, 10, 60, 300, 900, 3600, 3600, 3600]


def test_stages_that_load_together_count_as_one_failure_and_take_one_fallback() -> None:
    node = Node()
    for load in [node.plan(device) for device in range(8)]:
        node.send(events.LoadFailed(load, CRASH, ORDER, ("cuda-graphs",)))
    assert node.history.num_failures == 1
    assert node.plan().selection.code_path_key == ("sglang", "cuda-graphs")


@pytest.mark.parametrize("is_on_demand", [False, True])
def test_engine_that_is_killed_once_a_day_is_never_quarantined(is_on_demand: bool) -> None:
    node = Node()
    for _ in range(30):
        node.lose_engine()
        assert not node.is_quarantined
        node.serve(300 if is_on_demand else DAY_S)
        node.serve(0, () if is_on_demand else (True,))


def test_healthy_stage_does_not_reset_the_count_of_another_on_the_same_node() -> None:
    node = Node()
    for _ in range(MAX_FAILURES):
        node.serve(2 * STABLE_AFTER_S, (True, False))
        node.lose_engine()
    assert node.is_quarantined


def test_quarantine_reports_the_first_failure_and_is_not_extended() -> None:
    node = Node()
    node.fail_load()
    node.fail_load("refused")
    assert (node.is_quarantined, node.history.blame.failure) == (True, CRASH)
    node.now += 30
    node.fail_load()
    assert node.wait() == 30


@pytest.mark.parametrize(("kind", "stays"), [("out-of-memory", False), ("crashed", True)])
def test_freed_memory_ends_a_quarantine_only_if_memory_ran_out(kind: str, stays: bool) -> None:
    node = Node()
    for _ in range(MAX_FAILURES):
        node.fail_load(kind)
    for free_share in (0.9, 0.4, 0.41, 0.39):
        node.send(events.MemoryObserved([free_share]))
        assert node.is_quarantined
    node.send(events.MemoryObserved([0.9]))
    assert node.is_quarantined == stays


@pytest.mark.parametrize("is_switch", [False, True])
def test_one_hang_at_load_ends_only_a_switch(is_switch: bool) -> None:
    node = Node()
    node.fail_load("hung", is_switch=is_switch)
    assert node.is_quarantined == is_switch
    node.send(events.Superseded(has_stages=False))
    assert (node.is_quarantined, node.history.num_failures) == (False, 0)


def test_a_plan_without_the_vision_encoder_keeps_the_history() -> None:
    with_vision = replace(MODEL, variant=replace(MODEL.variant, vision=True))
    with_8_bits = replace(MODEL, variant=replace(MODEL.variant, kv_bits=8))
    assert identify_variant(with_vision) == identify_variant(MODEL) != identify_variant(with_8_bits)

"""Random histories of plans, loads, resizes and failures on one node, with the real policies."""

import math
import random

import pytest
from msgspec.structs import replace

from pxd.cluster.cache import Cache
from pxd.cluster.engine_failure import EngineFailure, LoadOrder
from pxd.cluster.plans import EARLY_PREFIX, PipelinePlan, StagePlan
from pxd.cluster.records import Device, NodeRecord
from pxd.cluster.reports import StageReport
from pxd.executors.protocol import CacheTarget
from pxd.stages import failure_events as events
from pxd.stages.assignment import list_assignments
from pxd.stages.cache_policy import CachePolicy
from pxd.stages.failure_history import FailureHistory
from pxd.stages.reconciler import StageReconciler
from pxd.stages.stage_life import SHRINK_TIMEOUT_S
from tests.serving.harness import ServingCluster

PLAN = ServingCluster("a").make_plan("a")
MODELS = {name: replace(PLAN.models[0], name=name, pipelines=()) for name in "xyz"}
CRASH = EngineFailure("crashed", "a", "mlx", 0, 2, "it was killed by SIGABRT")
DEVICE_BYTES = 100
LAYER_BYTES = 5
FIXED_CACHE = "z"
"""The model whose cache is rebuilt for another size."""


def make_plan(rng):
    """Return a plan that fills the node's two devices. Pipelines change more often than layers."""
    models = []
    free = [DEVICE_BYTES, DEVICE_BYTES]
    for model in rng.sample(list(MODELS.values()), rng.randint(0, 3)):
        device, end = rng.choice([(0, 2), (0, 2), (0, 4), (1, 2)])
        if (room := free[device] - end * LAYER_BYTES) < 1:
            continue
        kv_bytes = rng.choice([room, rng.randint(1, room)])
        free[device] = room - kv_bytes
        context = kv_bytes if model.name == FIXED_CACHE else 0
        stage = StagePlan("a", 0, end, kv_bytes, device, context=context)
        pipeline = PipelinePlan(f"{model.name}{rng.randrange(2)}", (stage,))
        is_spare = rng.random() < 0.2
        models.append(
            replace(model, spares=(stage,)) if is_spare else replace(model, pipelines=(pipeline,))
        )
    return replace(PLAN, models=tuple(models))


class Process:
    """Plays a stage's supervisor and executor. Each call of `advance` finishes one slow job.

    `kv_bytes` is what it really holds, and `is_excused` whether others need not wait for that.
    """

    def __init__(self, node, life):
        self.node = node
        self.life = life
        self.state = "waiting"
        self.kv_bytes = 0
        self.is_excused = False
        self._jobs = self._run()

    @property
    def history(self):
        return self.node.histories[self.life.assignment.model.name]

    @property
    def held_bytes(self):
        """What it holds, or may take at any moment."""
        if self.state == "waiting":
            return 0
        stage = self.life.assignment.stage
        kv_bytes = stage.kv_bytes if self.is_excused else max(self.kv_bytes, stage.kv_bytes)
        return stage.end * LAYER_BYTES + kv_bytes

    def advance(self):
        if self.life in self.node.reconciler.ending:
            self.node.processes.remove(self)
            self.node.reconciler.on_ended(self.life)
        else:
            next(self._jobs)

    def _run(self):
        node, life = self.node, self.life
        while True:
            while node.now < self.history.decide(node.now).load_at:
                yield
            model, stage = life.assignment.model, life.assignment.stage
            load = self.history.plan_load(model, stage, Device())
            self.state, self.kv_bytes = "loading", stage.kv_bytes
            self.is_excused = not life.assignment.pipeline.id.startswith(EARLY_PREFIX)
            life.on_load_started()
            yield
            if model.name == node.broken_model or node.has_bad_luck():
                failure = events.LoadFailed(load, CRASH, LoadOrder())
            else:
                self.state, self.is_excused = "ready", False
                life.on_loaded(node.now)
                yield from self._follow_budget(stage)
                failure = events.MachineFailed(load, CRASH, LoadOrder())
            self.history.handle(failure, node.now)
            self.state = "waiting"
            life.on_process_ended()
            yield

    def _follow_budget(self, stage):
        """Return when the process crashes."""
        node, life, policy = self.node, self.life, CachePolicy()
        built = Cache(stage.kv_bytes, stage.context) if stage.context else Cache()
        report = StageReport(
            model="", pipeline="", device=0, start=0, end=2, state="ready", asked=stage.cache
        )
        while not node.has_bad_luck():
            planned = life.assignment.stage.cache
            if built.is_fixed:
                report = replace(report, built=built)
                action = policy.decide_rebuild(planned, CacheTarget(), report, None, node.now)
            else:
                action = policy.decide_resize(life.assignment, report, {}, node.now)
            if policy.is_within_budget(action):
                life.on_cache_fits()
            elif action == "offload":
                report = replace(report, rebuilding=True)
            elif action != "keep":
                self.kv_bytes = max(self.kv_bytes, planned.kv_bytes)
                yield
                is_in_use = not built.is_fixed and node.rng.random() < 0.5
                is_shrinking = is_in_use and planned.kv_bytes < self.kv_bytes
                self.kv_bytes = self.kv_bytes if is_shrinking else planned.kv_bytes
                policy.on_resized(node.now, is_clipped=False, is_shrinking=is_shrinking)
                report = replace(report, asked=planned, rebuilding=False)
                built = planned if built.is_fixed else built
            yield


class Node:
    def __init__(self, rng, early_models=()):
        self.rng = rng
        self.now = 0.0
        self.plan = None
        self.record = NodeRecord(id="a", name="a")
        self.reconciler = StageReconciler()
        self.reconciler.early_models = list(early_models)
        self.histories = {name: FailureHistory(model) for name, model in MODELS.items()}
        self.processes = []
        self.broken_model = None
        self.crash_rate = 0.0
        self.checks_memory = True

    def has_bad_luck(self):
        return self.rng.random() < self.crash_rate

    def reconcile(self):
        """Return the kinds of the actions."""
        budgets = {each.life: each.life.assignment.stage.kv_bytes for each in self.processes}
        actions = self.reconciler.reconcile(self.plan, self.record, self.now)
        self.processes += [Process(self, life) for kind, life in actions if kind == "start"]
        stopped = {life.assignment.load_key for kind, life in actions if kind == "stop"}
        assert not stopped & {each.load_key for each in self.list_wanted()}, "a needless load"
        for kind, life in actions:
            stage = life.assignment.stage
            if self.checks_memory and (kind == "start" or stage.kv_bytes > budgets[life]):
                assert self.count_bytes(stage.device) <= DEVICE_BYTES, "that memory is not free"
        return [kind for kind, _ in actions]

    def list_wanted(self):
        return list_assignments(self.plan, "a") if self.plan and not self.record.drain else []

    def count_bytes(self, device):
        """Add up what the processes hold, and what the waiting stages will take."""
        total = 0
        for process in self.processes:
            stage = process.life.assignment.stage
            if stage.device == device:
                is_stopped = process.life in self.reconciler.ending
                promised = 0 if is_stopped else stage.end * LAYER_BYTES + stage.kv_bytes
                total += max(process.held_bytes, promised)
        return total

    def run(self, rounds, pause_s):
        for _ in range(rounds):
            self.now += pause_s
            for process in list(self.processes):
                process.advance()
            self.reconcile()


@pytest.mark.parametrize("seed", range(60))
def test_memory_is_free_before_it_is_given_out_and_every_stage_loads_or_is_refused(seed):
    rng = random.Random(seed)
    last_run = (replace(m, pipelines=(), spares=list_stages(m)) for m in make_plan(rng).models)
    node = Node(rng, last_run)
    node.broken_model = rng.choice([None, *MODELS])
    node.crash_rate = 0.03
    for _ in range(300):  # All this takes less than the timeout of a shrinking cache.
        node.now += rng.choice([0, 0, SHRINK_TIMEOUT_S / 400])
        chance = rng.random()
        if chance < 0.12:
            node.plan = make_plan(rng)
        elif chance < 0.14:
            node.record = replace(node.record, drain=None if node.record.drain else "forced")
        elif node.processes:
            rng.choice(node.processes).advance()
        if rng.random() < 0.7:
            node.reconcile()

    node.record = replace(node.record, drain=None)
    node.crash_rate = 0.0
    node.run(40, 0.2)
    assert node.reconciler.is_within_budget
    assert node.reconciler.next_deadline == math.inf
    processes = {process.life: process for process in node.processes}
    wanted = node.list_wanted()
    assert len(node.processes) == len(wanted)
    node.run(40, 2.0)
    for assignment in wanted:
        process = processes[node.reconciler.stages[assignment.pipeline.id, assignment.stage.device]]
        assert process.life.assignment.stage == assignment.stage
        is_refused = False
        while process.state != "ready" and not is_refused:
            node.run(1, 1.0)
            is_refused = process.history.decide(node.now).is_quarantined
        assert is_refused or process.kv_bytes == assignment.stage.kv_bytes
        assert is_refused or assignment.model.name != node.broken_model


def list_stages(model):
    return model.spares or model.pipelines[0].stages


def plan_budgets(**kv_bytes):
    models = (
        replace(MODELS[name], pipelines=(PipelinePlan(name, (StagePlan("a", 0, 2, size),)),))
        for name, size in kv_bytes.items()
    )
    return replace(PLAN, models=tuple(models))


def test_cache_that_does_not_shrink_is_awaited_only_until_its_deadline():
    node = Node(random.Random(0))
    node.plan = plan_budgets(x=90)
    node.run(3, 0.0)
    node.plan = plan_budgets(x=40, y=40)
    assert node.reconcile() == ["resize"]
    assert node.reconciler.next_deadline == SHRINK_TIMEOUT_S
    node.now = SHRINK_TIMEOUT_S - 1
    assert node.reconcile() == []
    node.now += 1
    node.checks_memory = False
    assert node.reconcile() == ["start"]
    assert not node.reconciler.is_within_budget


@pytest.mark.parametrize("is_early", [False, True])
def test_stage_that_still_loads_is_awaited_only_if_it_began_early(is_early):
    [model] = plan_budgets(x=90).models
    early = [replace(model, pipelines=(), spares=list_stages(model))]
    node = Node(random.Random(0), early if is_early else ())
    node.plan = None if is_early else plan_budgets(x=90)
    node.run(2, 0.0)
    assert [process.state for process in node.processes] == ["loading"]
    node.plan = plan_budgets(x=40, y=40)
    assert node.reconcile() == (["bind", "resize"] if is_early else ["resize", "start"])

"""Judges a scenario by the promises and timeouts in pxd/docs/cluster.md.

The judge knows what really happens, and sees what clients, `pxd status` and executors see. It
never looks at a plan, and its times are those of the guides, not pxd's constants.
"""

import hashlib
import logging
import math
import re
import traceback
from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import combinations

from pxd.api_types.status import ClusterStatus, ModelView
from pxd.control.inputs import inputs_from_records
from pxd.planning.context import can_hold_model
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.workload import TURNS, Workload
from pxd.views.status_text import StatusText
from pxd.wire import Step
from tests.simulation.executor import Executor
from tests.simulation.kernel import World
from tests.simulation.machine import Machine
from tests.simulation.models import MAIN, SUCCESSOR, Models, expected_answer
from tests.simulation.scenario import COMMANDS, CRASHES, FAULTS, GAPS, Event, Scenario

TAKEOVER_S = 90
ERROR_S = 120
KEEP_ALIVE_S = 300
NAP_S = 600
LISTED_S = 3600
NOTICE_S = 35
"""How long nodes may take to notice that a machine has gone or is back."""
SETTLE_S = 200
IDLE_MOVE_S = NAP_S + SETTLE_S
MAX_STALL_S = 12
"""How long a request may wait for machines that are all there, and have nothing to do."""
MAX_SLOWDOWN = 1.45
"""The promised 30 %, and the error of `_estimate_workload_s`."""
GUEST_TOKENS = 512
"""Positions beyond this are the agent's."""
LONG_CONVERSATION_TOKENS = 2048
MAX_REREAD_TOKENS = 4096
"""What steps in flight may have held."""
MAX_UNSAVED_TOKENS = 8192
SAVE_S = 10
"""How long it may take to write a turn to disk."""
MAX_FAILED_LOADS = 5
RETRY_PAUSES_S = (60, 300, 900, 3600)
"""The pauses after the last failed load of a series, and after each later one."""
MAX_FAILED_ATTEMPTS = 3
MAX_JOB_CRASHES = 30
NAMES_FAILURE = r"acme/\w+ (crashed|produces NaN|lost its engine) on \w+ \(layers? "
BLAMES_MEMORY = r"memory|does not fit|no room"
BUSY_S = 5
"""How long a model counts as busy after its last answer."""


@dataclass(eq=False)
class Request:
    machine: Machine
    client: str
    model: str
    prompt: str
    max_tokens: int
    began_at: float
    ended_at: float = math.inf
    tokens: list[int] = field(default_factory=list)
    usage: dict = field(default_factory=dict)
    error: str = ""
    notice: str = ""
    earlier_work_s: float = 0.0
    stalled_s: int = 0
    """For how long no machine within its reach has worked, come or gone."""


@dataclass
class Disturbance:
    event: Event
    began_at: float
    ended_at: float = math.inf


@dataclass
class Service:
    """How the main model serves the agent."""

    places: list[str]
    context: int
    workload_s: float
    kv_tokens: int
    batch: int
    max_requests: int
    checkpoints: int
    is_called_worse: bool
    is_latest: bool
    pinned: list[str]
    stored: list[str]
    num_tasks: int


class Judge(logging.Handler):
    def __init__(
        self,
        scenario: Scenario,
        world: World,
        models: Models,
        lan: dict[str, Machine],
        verbosity: int,
    ) -> None:
        super().__init__()
        self.faults: dict[str, str] = {}
        self.counts = Counter[str]()
        self.trace = hashlib.sha256()
        self.requests: list[Request] = []
        """Those that are open."""
        self.active_at = 0.0
        """When a machine that is awake last had an open request, or work."""
        self._scenario = scenario
        self._world = world
        self._models = models
        self._lan = lan
        self._verbosity = verbosity
        self._before: Service | None = None
        self._began_at = self._changed_at = self._loaded_at = 0.0
        self._disturbances: list[Disturbance] = []
        self._all_requests: list[Request] = []
        self._num_loads = Counter[str]()
        """Of the main model, by device."""
        self._serving: dict[int, Executor] = {}
        """The last executors to have run the agent's tokens, by their first layers."""
        self._moved_at = self._answered_at = -math.inf
        self._num_read = self._num_reread = self._num_reread_before = 0
        self._headlines: dict[str, str] = {}
        self._failed_loads: dict[object, list[float]] = defaultdict(list)
        """When loads have failed, by daemon and model."""
        self._failed_executors: set[Executor] = set()
        self._num_client_crashes = 0
        self._had_all_layers: set[Machine] = set()
        self._watch()
        logging.getLogger().addHandler(self)
        logging.getLogger("pxd").setLevel(logging.INFO if verbosity > 1 else logging.WARNING)

    def say(self, text: str, level: int = 1) -> None:
        line = f"{self._world.now - self._began_at:7.1f} {text}"
        if level == 1:
            self.trace.update(line.encode())
        if level <= self._verbosity:
            for machine in self._lan.values():
                line = line.replace(machine.id, machine.name)
            print(line, flush=True)

    def fault(self, kind: str, text: str) -> None:
        if kind not in self.faults:
            self.faults[kind] = f"at {self._world.now - self._began_at:.0f} s, {text}"
            self.say(f"FAULT {kind}: {text}")

    def emit(self, record: logging.LogRecord) -> None:
        process = self._world.current
        self.say(f"      [{process and process.name}] {self.format(record)}", 2)
        if record.exc_info or "bug in pxd" in record.getMessage():
            self.fault("traceback", self.format(record)[-900:])

    # What really happens.

    def begin(self, service: Service) -> None:
        self._before = service
        self.counts.clear()
        self._num_reread = 0
        self._began_at = self._world.now
        self._patrol()

    def on_change(self, text: str = "") -> None:
        self._changed_at = self._world.now
        if text:
            self.say(text)

    def on_begin(self, event: Event) -> None:
        self.say(f"== {event.kind} on {event.machine} for {event.length} s")
        self._disturbances.append(Disturbance(event, self._world.now))

    def on_end(self, event: Event) -> None:
        self.say(f"== end of {event.kind} on {event.machine}")
        [disturbance] = (known for known in self._disturbances if known.event is event)
        disturbance.ended_at = self._world.now

    def on_exit(self, machine: Machine, error: BaseException | None) -> None:
        for request in [request for request in self.requests if request.machine is machine]:
            self._close(request)
        if not error and not self._has_seen((*CRASHES, "quit", "restart", "visit"), 0):
            self.fault("crash", f"{machine.name} has stopped unasked")
        if error:
            self.fault("crash", "".join(traceback.format_exception(error))[-2500:])

    def _list_recent(self, seconds: float = math.inf) -> list[Disturbance]:
        return [
            known for known in self._disturbances if known.ended_at >= self._world.now - seconds
        ]

    def _has_seen(self, kinds: Collection[str], seconds: float = math.inf) -> bool:
        return any(known.event.kind in kinds for known in self._list_recent(seconds))

    def _has_only_gaps(self) -> bool:
        """Whether nothing but silent machines has ever disturbed a pinned model."""
        is_alone = self._scenario.pinned and not self._was_asked(math.inf, for_main=False)
        return is_alone and all(known.event.kind in GAPS for known in self._disturbances)

    def _count_absence_s(self, seconds: float = math.inf) -> float:
        """Sum up the recent absences that pxd should wait for. Other events count as endless."""
        total = 0.0
        for known in self._list_recent(seconds):
            if known.event.kind in (*GAPS, "restart"):
                total += min(known.ended_at, self._world.now) - known.began_at
            elif known.event.kind not in ("pull", "engine"):
                return math.inf
        return total

    def _was_asked(self, seconds: float, *, for_main: bool) -> bool:
        recent = (
            request
            for request in self._all_requests
            if request.ended_at >= self._world.now - seconds
        )
        return any(
            (request.model == MAIN) == for_main and request.began_at >= self._began_at
            for request in recent
        )

    @property
    def crowded_until(self) -> float:
        """Until when other models may take memory from the main one."""
        ends = [request.ended_at for request in self._all_requests if request.model != MAIN]
        return max(ends) + KEEP_ALIVE_S if ends and not self._scenario.pinned else 0.0

    def _is_context_promised(self) -> bool:
        is_early = self._world.now - self._began_at < LISTED_S - NOTICE_S
        is_replanned = self._has_seen(("pin", "stop", "set", "visit"))
        return bool(self._before) and is_early and not is_replanned

    # Loads, and tokens that are read again.

    def on_load(self, executor: Executor, verb: str) -> None:
        text = f"{executor.place} {verb} {executor.model}"
        self.say(f"   {text}")
        self._loaded_at = self._world.now
        if verb == "loads":
            self._judge_retry(executor, text)
        if executor.model != MAIN or not self._before:
            return
        self.counts["loads"] += 1
        for stage in self._list_stages():
            if stage.device is executor.device and stage.place != executor.place:
                self._moved_at = self._world.now
        scenario = self._scenario
        if not scenario.pinned and self._was_asked(KEEP_ALIVE_S + 2 * IDLE_MOVE_S, for_main=False):
            return  # Models on demand take turns.
        is_awaited = not scenario.pinned and self._was_asked(0, for_main=True)
        if is_awaited and (executor.place in self._before.places or self._disturbances):
            return
        if self._has_seen(FAULTS, IDLE_MOVE_S):
            return  # `_judge_retry` limits these.
        device = f"{executor.machine.name} {executor.device.kind}"
        self._num_loads[device] += 1
        # The agent's work puts off a move for a small gain.
        window_s = math.inf if executor.place not in self._list_places() else IDLE_MOVE_S
        if not any(self._explains(known, executor) for known in self._list_recent(window_s)):
            self.fault("unexplained-reload", text)
        elif self._num_loads[device] > 2 * len(self._disturbances) + 1:
            self.fault("too-many-reloads", text)

    def _explains(self, disturbance: Disturbance, executor: Executor) -> bool:
        event = disturbance.event
        is_in_place = executor.place in self._before.places
        if event.kind == "pull":
            return False
        if event.kind in ("update", "stop"):
            return is_in_place
        if event.kind == "blackout":
            return is_in_place or event.length > TAKEOVER_S - 10
        if (
            event.kind in ("engine", "restart")
            and is_in_place
            and event.machine == executor.machine.name
        ):
            return True
        if event.kind not in (*GAPS, "engine", "restart"):
            return True
        # An absence is waited for, but only as long as that is faster for a request.
        since_s = self._world.now - disturbance.began_at
        wait_s = TAKEOVER_S - 10 if self._has_seen(("restart", "engine")) else NAP_S - NOTICE_S
        if self._has_only_gaps() and self._num_read > LONG_CONVERSATION_TOKENS:
            wait_s = math.inf
        if self._was_asked(since_s, for_main=False) or not self._scenario.pinned:
            wait_s = min(wait_s, TAKEOVER_S - NOTICE_S)
        if self._was_asked(since_s, for_main=True):
            wait_s = min(TAKEOVER_S - NOTICE_S, self._before.workload_s / 20)
        return self._count_absence_s() > wait_s

    def on_step(self, executor: Executor, step: Step) -> None:
        if executor.model != MAIN:
            return
        if executor.place not in self._list_places():
            self._moved_at = self._world.now
        for row in step.rows:
            if row.position < GUEST_TOKENS and self._before:
                continue
            self._serving[executor.first_layer] = executor
            if executor.first_layer == 0:
                end = row.position + row.num_tokens
                self._num_reread += max(0, min(end, self._num_read) - row.position)
                self._num_read = max(self._num_read, end)

    def _list_stages(self) -> list[Executor]:
        stages = []
        while stage := self._serving.get(stages[-1].spec.end if stages else 0):
            stages.append(stage)
        return stages

    def _list_places(self) -> list[str]:
        return [stage.place for stage in self._list_stages()]

    def _had_reason_to_move(self) -> bool:
        """An idle model is no reason to cut the main one anew, unless the two are used in turn."""
        mains = [request for request in self._all_requests if request.model == MAIN]
        others = [request for request in self._all_requests if request.model != MAIN]
        was_busy = any(
            other.began_at <= main.ended_at and main.began_at <= other.ended_at + BUSY_S
            for other in others
            for main in mains
        )
        were_used_in_turn = any(
            first.began_at < main.began_at < second.began_at < main.ended_at + KEEP_ALIVE_S
            for first, second in combinations(others, 2)
            if first.model == second.model
            for main in mains
        )
        return bool(self._disturbances) or was_busy or were_used_in_turn

    def _judge_rereads(self, text: str) -> None:
        """KV is lost only by a move or new files, or as far as it is ahead of its copy on disk."""
        self.counts["tokens read again"] += self._num_reread
        since_s = self._world.now - self._answered_at
        kinds = {known.event.kind for known in self._list_recent(since_s + NOTICE_S)} - {"pull"}
        if self._was_asked(since_s, for_main=False) and not self._scenario.pinned:
            kinds.add("eviction")
        was_cut_off = (
            not kinds.isdisjoint(GAPS)
            and not self._has_only_gaps()
            and self._count_absence_s(since_s + NOTICE_S) > KEEP_ALIVE_S - NOTICE_S
        )
        is_explained = (
            (self._moved_at > self._answered_at and self._had_reason_to_move())
            or not self._before
            or self._has_seen(("update",), since_s + NAP_S)
            or self._has_seen(FAULTS, since_s)
        )
        may_lose_unsaved = (
            was_cut_off
            or not kinds.isdisjoint((*CRASHES, "game", "set", "pin", "eviction"))
            or (len(kinds) > 1 and not kinds.issubset(GAPS))
        )
        limit = MAX_REREAD_TOKENS
        if may_lose_unsaved:
            limit += MAX_UNSAVED_TOKENS
            saved_at = self._answered_at + SAVE_S
            if any(known.began_at < saved_at for known in self._list_recent(since_s)):
                limit += self._num_reread_before
        if self._num_reread > limit and not is_explained:
            self.fault("unexplained-reread", f"{self._num_reread} tokens were read again; {text}")
        self._num_reread_before = self._num_reread
        self._num_reread = 0
        self._answered_at = self._world.now

    # Engines that fail.

    def on_failure(self, executor: Executor, step: Step | None) -> None:
        """Note that a faulty engine has failed at load, or in a `step`."""
        self.say(f"   {executor.place} fails with {executor.model}")
        if step is None or step.is_self_test:
            if executor not in self._failed_executors:
                self._failed_executors.add(executor)
                self._failed_loads[executor.machine.process, executor.model].append(self._world.now)
        elif executor.machine.faults[executor.model].defect == "crashes in steps":
            self._num_client_crashes += 1
            # A job has many requests, so only a quarantine limits its crashes.
            has_job = any(request.client == "job" for request in self._all_requests)
            job_crashes = MAX_JOB_CRASHES if has_job else 0
            asked = (request.ended_at > self._began_at for request in self._all_requests)
            if self._num_client_crashes > MAX_FAILED_ATTEMPTS * sum(asked) + job_crashes:
                self.fault("requests-crash-too-often", executor.place)

    def _judge_retry(self, executor: Executor, text: str) -> None:
        """After a series of failed loads, each further one must wait for a longer pause."""
        failed_at = self._failed_loads[executor.machine.process, executor.model]
        # Other files or options, and `pxd resume`, begin a new series.
        is_new_series = self._has_seen(("update", "set", "drain"))
        if executor.model not in executor.machine.faults or is_new_series:
            return
        num_retries = len(failed_at) - MAX_FAILED_LOADS
        if num_retries >= 0:
            pause_s = RETRY_PAUSES_S[min(num_retries, len(RETRY_PAUSES_S) - 1)]
            # Two devices of a machine may fail together, and the later one does not count.
            if self._world.now < failed_at[-1] + pause_s / len(executor.machine.devices) - 1:
                self.fault("crash-loop", f"{text} after {len(failed_at)} failed loads")

    def _has_only_faults(self) -> bool:
        """Whether nothing but engines can be to blame if the main model does not serve."""
        recent = self._list_recent(IDLE_MOVE_S)
        is_alone = self._scenario.pinned or not self._was_asked(math.inf, for_main=False)
        return is_alone and bool(recent) and all(known.event.kind in FAULTS for known in recent)

    def max_switch_s(self, event: Event) -> float:
        """Return the time for a fetch, and for a series of loads on each machine in turn."""
        return SETTLE_S + len(self._lan) * MAX_FAILED_LOADS * (event.load_s + 60)

    async def on_switch_ended(self, machine: Machine, name: str, event: Event) -> None:
        status = machine.node.status()
        self.say(f"{machine.name}: the switch has ended with {status.pinned}")
        if status.pinned != ((MAIN,) if event.defect else (name,)):
            self.fault("wrong-end-of-switch", f"{status.pinned}; {status.failed_switch}")
        events = machine.node.events.history.events
        reasons = [event.reason for event in events if event.model == SUCCESSOR]
        reason = status.failed_switch.reason if status.failed_switch else ""
        if event.defect and self._has_only_faults():
            if not re.match(NAMES_FAILURE, reason) or re.search(BLAMES_MEMORY, reason):
                self.fault("switch-not-explained", reason)
            if sum(1 for reason in reasons if re.match(NAMES_FAILURE, reason)) != 1:
                self.fault("switch-has-no-event", str(reasons))

    # Answers.

    def on_request(self, request: Request) -> None:
        self.say(f"{request.client} asks {request.machine.name}: {len(request.prompt)} tokens")
        request.earlier_work_s = sum(machine.worked_s for machine in self._lan.values())
        self.requests.append(request)
        self._all_requests.append(request)

    def on_job(self, request: Request) -> None:
        """A job asks for its model until the `request` has ended. `BatchJob` judges its results."""
        self.say(f"a job begins on {request.machine.name}")
        self._all_requests.append(request)

    def _close(self, request: Request) -> None:
        self.requests.remove(request)
        request.ended_at = self._world.now

    def _watch(self) -> None:
        now = self._world.now
        self._world.call_later(1, self._watch)
        for machine in (machine for machine in self._lan.values() if machine.is_up):
            has_client = any(request.machine is machine for request in self.requests)
            if has_client or self._is_working(machine):
                self.active_at = now
            if any(
                copy.name == MAIN and copy.is_whole for copy in machine.node.cluster.record.models
            ):
                self._had_all_layers.add(machine)
            elif machine in self._had_all_layers and machine.name in self._scenario.pulled:
                self.fault("layers-lost", machine.name)
        for request in self.requests:
            online = request.machine.list_online()
            request.stalled_s += 1
            if not online or now - self._changed_at <= 1 or any(map(self._is_working, online)):
                request.stalled_s = 0
            if request.stalled_s > MAX_STALL_S and request.stalled_s > self._max_wait_s(request):
                self.fault(
                    "waits-too-long",
                    f"{request.client} for {request.stalled_s} s: {request.notice}",
                )

    def _is_working(self, machine: Machine) -> bool:
        stages = machine.node.cluster.record.stages
        is_fetching = any(stage.load_step == "fetch" and stage.progress for stage in stages)
        return is_fetching or machine.works_until > self._world.now - 1

    def _max_wait_s(self, request: Request) -> float:
        if not self._list_recent(0):
            is_simple = self._count_absence_s(SETTLE_S) < 10
            return MAX_STALL_S if is_simple else 2 * NOTICE_S
        if self._can_others_take_over(request):
            is_silent = self._has_seen((*GAPS, "power", "blackout", "restart"), 0)
            return TAKEOVER_S + NOTICE_S if is_silent else TAKEOVER_S + MAX_STALL_S
        is_under_way = any(
            request.began_at < known.began_at + NOTICE_S for known in self._list_recent(0)
        )
        return (NAP_S + 60 if is_under_way else ERROR_S) + NOTICE_S

    def _can_others_take_over(self, request: Request) -> bool:
        if (
            request.client != "agent"
            or not self._scenario.pinned
            or self._has_seen({*COMMANDS, "game"} - {"pull"})
        ):
            return False
        records = [machine.node.cluster.record for machine in request.machine.list_online()]
        # A waiting prompt's length is rounded up.
        return can_hold_model(
            inputs_from_records(MAIN, self._models.costs[MAIN], records, len(request.prompt) + 4096)
        )

    def on_response(self, request: Request) -> None:
        self._close(request)
        seconds = request.ended_at - request.began_at
        cached = request.usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)
        text = f"{request.client} got {len(request.tokens)} tokens in {seconds:.0f} s, "
        text += f"{cached} cached. {request.error}"
        self.say(text)
        self.counts["errors" if request.error else "answers"] += 1
        if not any(
            _is_answer_of(weight, request) for weight in self._models.weights[request.model]
        ):
            self.fault("wrong-answer", text)
        if request.error:
            if kind := self._judge_error(request):
                self.fault(kind, text)
            return
        if len(request.tokens) != request.max_tokens:
            self.fault("wrong-length", text)
        counted = request.usage.get("prompt_tokens"), request.usage.get("completion_tokens", 1)
        if counted != (len(request.prompt), len(request.tokens)):
            self.fault("wrong-usage", f"{request.usage}; {text}")
        if request.client == "paste":
            self._judge_guest(cached, text)
        if request.client == "agent":
            self._judge_rereads(text)
        work_s = sum(machine.worked_s for machine in self._lan.values()) - request.earlier_work_s
        is_undisturbed = (
            not self._list_recent(seconds + NOTICE_S) and self._loaded_at < request.began_at - 60
        )
        if is_undisturbed and seconds > work_s + 5 + 0.02 * len(request.tokens):
            self.fault("machines-idle", f"they worked for {work_s:.0f} s; {text}")

    def _judge_guest(self, num_cached: int, text: str) -> None:
        """Judge a key's first prompt, which came during the agent's much longer one."""
        if num_cached:
            self.fault("keys-share-a-cache", text)
        holds_both = all(stage.built.max_requests > 1 for stage in self._list_stages())
        if holds_both and self._num_read > 20_000 and not self.requests:
            self.fault("guest-waits-for-agent", text)

    def _judge_error(self, request: Request) -> str:
        """Return the kind of fault, or "" if the error is true and timely."""
        error = request.error
        seconds = request.ended_at - request.began_at
        has_enough = request.model != MAIN and re.search(r"would have only \d+,\d+ tokens", error)
        if has_enough or "the pinned models ." in error:
            return "error-makes-no-sense"
        if request.model == MAIN and self._has_only_faults():
            message = error.partition(": ")[2]
            is_named = re.match(NAMES_FAILURE, message) and not re.search(BLAMES_MEMORY, message)
            # While a switch goes on, the old model is one like any other.
            return "" if is_named or SUCCESSOR in message else "error-hides-failure"
        caused_by = {
            NAMES_FAILURE: FAULTS,
            SUCCESSOR: FAULTS,
            "pxd is stopping": ("quit", "restart"),
            "is stopping|was stopped": ("stop", "pin"),
            "different weights": ("update",),
            "drained": ("drain",),
            # For 15 s after its start, a node does not say who is missing.
            "have only part of acme/(?!main)": (*CRASHES, "quit", "restart"),
            "(?<!there is not enough )memory|needs": ("game", "pin"),
        }
        for pattern, kinds in caused_by.items():
            if (
                re.search(pattern, error)
                and self._has_seen(kinds, seconds + SETTLE_S)
                and "context_length" not in error
            ):
                return ""
        if request.model != MAIN and re.search("beside|pinned|does not fit|memory", error):
            return ""
        if "context_length" in error:
            return "told-too-long" if self._is_context_promised() else ""
        if not self._list_recent(NOTICE_S):
            return "error-with-all-back"
        if not any(machine.name in error for machine in self._lan.values()):
            return "error-names-no-machine"
        if self._world.now - self._changed_at > NOTICE_S:
            for machine in request.machine.list_online():
                if re.search(rf"{machine.name}\b[^.;]* (offline|stopped|responding)", error):
                    return "blames-present-machine"
            if self._can_others_take_over(request):
                return "no-takeover"
        wait_s = NAP_S if request.tokens and not self._has_seen(("restart", "engine")) else ERROR_S
        return (
            "error-too-early" if self._count_absence_s(seconds + NAP_S) < wait_s - NOTICE_S else ""
        )

    # Status.

    def _patrol(self) -> None:
        self._world.call_later(30, self._patrol)
        is_settled = (
            not self._list_recent(SETTLE_S) and self._world.now > self.crowded_until + SETTLE_S
        )
        stages = self._list_stages()
        is_slow = _estimate_workload_s(stages) > 2 * MAX_SLOWDOWN * self._before.workload_s
        if (
            is_settled
            and is_slow
            and any(request.client == "agent" for request in self.requests)
            and all(stage.has_requests and stage in stage.machine.executors for stage in stages)
        ):
            self.fault("stays-much-slower", ", ".join(self._list_places()))
        for machine in self._lan.values():
            if machine.is_up:
                machine.spawn(self._judge_status, machine)
            is_overcommitted = any(machine.free_bytes(device) < 0 for device in machine.devices)
            if is_overcommitted and not self._has_seen(("game",), SETTLE_S):
                self.fault("memory-overcommitted", machine.name)

    async def _judge_status(self, machine: Machine) -> None:
        status = machine.node.status()
        headline = StatusText(status).headline().text
        main = _find_main(status)
        text = f"{machine.name} says: {headline}"
        if main:
            text += f"; context {main.context}. {main.degraded or main.reason}"
        if text != self._headlines.get(machine.name):
            self._headlines[machine.name] = text
            self.say(f"   {text}")
        if (
            main
            and self._is_context_promised()
            and 0 < main.context < min(AGENT_CONTEXT, self._before.context)
        ):
            self.fault("listed-context-shrinks", text)
        # While a switch goes on, there may really be no room for the old model.
        has_only_faults = main and self._has_only_faults() and SUCCESSOR not in main.reason
        if has_only_faults and re.search(BLAMES_MEMORY, headline + main.reason):
            self.fault("status-blames-memory", text)
        if self._world.now - self._changed_at < 60:
            return
        online = {other.id: other for other in machine.list_online()}
        alive = {node.id for node in status.nodes if node.state == "alive"}
        if not self._has_seen(("deaf",), 0):
            if alive != online.keys():
                self.fault("status-of-machines", text)
            if not self._is_headline_true(headline, online.values()):
                self.fault("false-headline", text)
        if not self._list_recent(60):
            leaders = {other.node.cluster.leader for other in online.values()}
            if len(leaders) > 1 or status.leader not in online:
                self.fault("no-common-leader", text)
        is_called_loaded = re.search(r"\bmain\b[^;]* (is|are) loaded", headline)
        if is_called_loaded and not any(map(self._is_working, online.values())):
            self._judge_loaded_model(main, online, text)
        is_quiet = not (self._was_asked(60, for_main=True) or self._was_asked(60, for_main=False))
        if is_quiet and not self._list_recent(SETTLE_S) and not (main and main.degraded):
            if not re.search(
                "^Healthy|loading|unloaded|lost recently|(small|other) is deg|switch to", headline
            ):
                self.fault("not-healthy-in-calm", text)
            others = {executor.model for executor in machine.executors} - {MAIN}
            if (
                others
                and not self._was_asked(KEEP_ALIVE_S + 60, for_main=False)
                and not self._list_recent(KEEP_ALIVE_S + 60)
                and self._world.now > self._loaded_at + KEEP_ALIVE_S + 60
            ):
                self.fault("idle-model-stays", f"{others}; {text}")

    def _is_headline_true(self, headline: str, online: Collection[Machine]) -> bool:
        """Whether it blames only absent machines, and is not "Healthy" while one is silent."""
        names = {machine.name for machine in online}
        if headline.startswith("Healthy"):
            events = (known.event for known in self._list_recent(0))
            return all(event.machine in names for event in events if event.kind in GAPS)
        clauses = re.findall(
            r"Waiting for [^;]*|[Rr]unning without [^;]*|[^;]* (?:is|are) offline", headline
        )
        blamed = re.findall(r"\w+", " ".join(clauses))
        blames_memory = self._has_only_gaps() and "does not fit" in headline
        return names.isdisjoint(blamed) and not blames_memory

    def _judge_loaded_model(self, main: ModelView, online: dict[str, Machine], text: str) -> None:
        for stage in main.pipelines[0] if main.pipelines and not main.retiring else ():
            executors = online[stage.node].executors if stage.node in online else ()
            built = [
                executor.built
                for executor in executors
                if (executor.model, executor.spec.start, executor.spec.end)
                == (MAIN, stage.start, stage.end)
            ]
            if not built:
                self.fault("status-of-stages", text)
            elif (
                self._scenario.gguf
                and self._scenario.pinned
                and self._is_context_promised()  # Otherwise it grows when a request needs that.
                and built[0].kv_tokens < min(main.context, AGENT_CONTEXT)
            ):
                self.fault("status-of-context", f"{built[0].kv_tokens} tokens are built; {text}")

    # Before and after.

    def measure(self, request: Request) -> Service:
        """Return the service that the agent's last `request` got."""

        async def look() -> None:
            statuses.append(request.machine.node.status())

        if request.error:
            raise AssertionError(f"the agent gets no answer, though all is well: {request.error}")
        statuses = []
        request.machine.spawn(look)
        self._world.run(1, lambda: statuses)
        [status] = statuses
        main = _find_main(status)
        stages = self._list_stages()
        service = Service(
            places=self._list_places(),
            context=main.context,
            workload_s=round(_estimate_workload_s(stages)),
            kv_tokens=min(stage.built.kv_tokens for stage in stages),
            batch=min(stage.built.batch for stage in stages),
            max_requests=min(stage.built.max_requests for stage in stages),
            checkpoints=min(stage.built.host_checkpoints for stage in stages),
            is_called_worse=bool(main.degraded),
            is_latest=_is_answer_of(self._models.weights[MAIN][-1], request),
            pinned=[model.name for model in status.models if not model.on_demand],
            stored=sorted(model.name for model in status.stored if model.complete),
            num_tasks=sum(len(process.runner.tasks) for process in self._world.processes),
        )
        self.say(str(service))
        return service

    def may_await_idle(self, service: Service) -> bool:
        """Whether a known loss is too small to interrupt a conversation for."""
        before = self._before
        is_accepted = not self._is_context_promised() and service.places != before.places
        has_context = service.kv_tokens >= min(before.kv_tokens, before.context, AGENT_CONTEXT)
        # A model on demand gets back what it has lent only once a request needs it.
        has_context |= not self._scenario.pinned and self._was_asked(math.inf, for_main=False)
        is_known = (service.is_called_worse and has_context) or is_accepted
        return is_known and service.workload_s < 2 * MAX_SLOWDOWN * before.workload_s

    def end(self, after: Service) -> None:
        for name, limit in self._scenario.budget.items():
            if self.counts[name] > limit:
                self.fault("over-budget", f"{self.counts[name]} {name}, but {limit} are allowed")
        before = self._before
        context = min(before.context, AGENT_CONTEXT)
        # Paged caches lend memory, and any cache of a model on demand.
        may_lend = self._was_asked(math.inf, for_main=False) and not (
            self._scenario.gguf and self._scenario.pinned
        )
        is_layout_smaller = after.batch < before.batch or after.max_requests < before.max_requests
        holders = [
            executor
            for machine in self._lan.values()
            for executor in machine.executors
            if executor.has_requests
        ]
        checks = {
            "context-not-back": after.context < context,
            "cache-not-back": after.kv_tokens < min(context, before.kv_tokens) and not may_lend,
            "layout-not-back": after.places == before.places
            and is_layout_smaller
            and self._scenario.gguf
            and not may_lend,
            "checkpoints-not-back": after.places == before.places
            and 2 * after.checkpoints < before.checkpoints
            and self._world.now > self._loaded_at + IDLE_MOVE_S,
            "speed-not-back": after.workload_s > MAX_SLOWDOWN * before.workload_s,
            "still-called-worse": after.is_called_worse,
            "models-differ": (after.pinned, after.stored) != (before.pinned, before.stored),
            # An update that meets a faulty engine is rolled back.
            "old-revision": not after.is_latest and not self._has_seen(("faulty_engine",)),
            "requests-leak": any(stage in holders for stage in self._list_stages()),
            "tasks-leak": after.num_tasks > before.num_tasks + 25 * len(self._lan),
            "busy-loop": self._world.num_spins > 0,
        }
        for kind, has_failed in checks.items():
            if has_failed:
                changes = (
                    f"{name} {value} -> {vars(after)[name]}"
                    for name, value in vars(before).items()
                    if value != vars(after)[name]
                )
                self.fault(kind, "; ".join(changes))


def _find_main(status: ClusterStatus) -> ModelView | None:
    return next((model for model in status.models if model.name == MAIN), None)


def _is_answer_of(weight: int, request: Request) -> bool:
    return request.tokens == expected_answer(request.prompt, len(request.tokens), weight)


def _estimate_workload_s(stages: list[Executor]) -> float:
    """Price an agent's session. All stages read a long prompt at once, and decode in turn."""
    session = Workload.scaled_to(AGENT_CONTEXT)
    depth = round(session.mean_context)
    chunk_s = max(stage.price(2048, 1, session.prompt // 2) for stage in stages)
    input_s = sum(stage.price(session.turn_input, 1, depth) for stage in stages)
    token_s = sum(stage.price(1, 1, depth) for stage in stages)
    return session.prompt / 2048 * chunk_s + TURNS * input_s + session.output * token_s

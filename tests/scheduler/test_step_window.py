"""Random histories of a pipeline whose links lose, repeat and delay every kind of frame.

An executor's result depends on all that it has run in the session, as with real KV. It checks
nothing itself, so only the windows stand between a lost step and a wrong token.
"""

import itertools
import random
from collections import Counter, deque

import pytest
from msgspec.structs import replace

from pxd.scheduler.step_window import (
    CHECK_EVERY_S,
    MAX_RESEND_DELAY_S,
    MAX_VAIN_RESENDS,
    MAX_WINDOW,
    STEP_DEADLINE_S,
    HeadWindow,
    StageWindow,
)
from pxd.wire import (
    BlockCopy,
    CopyDone,
    FramesLost,
    Nack,
    OffloadedBlocks,
    Resend,
    Sampled,
    SampledToken,
    Step,
    Tensor,
)

PIPELINE = "p"
HEAD = -1


def make_step(session: int, number: int, pipeline: str = PIPELINE) -> Step:
    tensor = Tensor("i32", (0,))
    return Step(pipeline=pipeline, session=session, step=number, rows=(), tensor=tensor)


def fails(session: int, number: int, stage: int) -> bool:
    return number > 0 and hash((session, number, stage)) % 11 == 0


def compute(kv: int, inputs: bytes) -> int:
    return hash((kv, *inputs)) % 2**31


def encode(value: int) -> bytes:
    return value.to_bytes(4)


class Machine:
    def __init__(self) -> None:
        self.window = StageWindow()
        self.is_spare = False
        self.restart_executor()

    def restart_executor(self) -> None:
        self.session: int | None = None
        self.kv = 0
        self.steps: deque[tuple[Step, bytes]] = deque()
        self.reports: deque[CopyDone | OffloadedBlocks] = deque()

    @property
    def has_work(self) -> bool:
        window = self.window
        unsent = window._unsent_results or window._unsent_reports or window._refusal
        return bool(self.steps or self.reports or unsent)


class History:
    """A head and its stages, with the shell that `Head` and `Stage` put around the windows."""

    def __init__(self, seed: int, *, loses_kv: bool) -> None:
        self.random = random.Random(seed)
        self.machines = [Machine() for _ in range(self.random.randint(1, 4))]
        self.now = 0.0
        self.frames: list[tuple[int, object, bytes]] = []
        """Those under way, each with its receiver."""
        self.sessions = itertools.count(1)
        self.runs = Counter[tuple[int, int, int]]()
        self.num_sessions = self.num_tokens = 0
        self.reports_losses = self.random.random() < 0.7
        self.events = {
            self.send_step: 30,
            self.deliver: 120,
            self.compute: 60,
            self.forward: 100,
            self.report: 10,
            self.wait: 20,
            self.lose: 4,
            self.repeat: 4,
            self.delay: 6,
            self.change_plan: 0.5,
        }
        if loses_kv:
            losses = self.restart_executor, self.restart_daemon, self.serve_other, self.open_session
            self.events |= dict.fromkeys(losses, 0.3)
        self.open_session()

    # The head.

    def open_session(self) -> None:
        self.num_sessions += 1
        self.window = HeadWindow(PIPELINE, next(self.sessions), self.now)
        self.num_sent = 0
        self.expected: deque[tuple[int, int | None]] = deque()
        """The steps in flight, each with its token in an undisturbed run; None if it fails."""
        self.undisturbed_kv = [0] * len(self.machines)
        self.copies: dict[int, set[int]] = {}
        """By event, the stages that have yet to report."""
        self.lacks_index = set(range(len(self.machines)))

    def send_step(self) -> None:
        if not self.window.has_room or len(self.expected) > len(self.machines):
            return
        step = make_step(self.window.session, self.num_sent)
        self.num_sent += 1
        body = self.random.randbytes(4) if step.step else b""
        token = self.run_undisturbed(step, body)
        self.expected.append((step.step, token))
        if token is not None and not self.lacks_index and self.random.random() < 0.2:
            step = replace(step, store=BlockCopy(step.step, (), ()))
            self.copies[step.step] = set(range(len(self.machines)))
        self.frames.append((0, *self.window.add(step, body)))

    def run_undisturbed(self, step: Step, body: bytes) -> int | None:
        for stage, kv in enumerate(self.undisturbed_kv):
            if fails(step.session, step.step, stage):
                return None
            self.undisturbed_kv[stage] = compute(kv, body)
            body = encode(self.undisturbed_kv[stage])
        return self.undisturbed_kv[-1]

    def receive_at_head(self, frame: object) -> None:
        match frame:
            case FramesLost():
                self.window.on_loss(self.now)
            case _ if frame.session != self.window.session:
                pass
            case OffloadedBlocks():
                self.lacks_index.discard(frame.device)
            case CopyDone():
                self.copies.get(frame.event, set()).discard(frame.device)
                self.copies = {event: stages for event, stages in self.copies.items() if stages}
            case Nack(code="session-closed"):
                self.open_session()
            case _:
                for outcome in self.window.receive(frame):
                    token = outcome.tokens[0].token if isinstance(outcome, Sampled) else None
                    assert (outcome.step, token) == self.expected.popleft(), "a wrong token"
                    self.num_tokens += 1

    def wait(self, seconds: float | None = None) -> None:
        self.now += seconds or self.random.choice([0.01, 0.1, 1, 10])
        for frame, body in self.window.poll(self.now, min(self.copies, default=None)):
            self.frames.append((0, frame, body))

    # The stages.

    def choose_stage(self) -> tuple[int, Machine]:
        return self.random.choice(list(enumerate(self.machines)))

    def report_loss(self) -> None:
        if self.reports_losses:
            self.frames.append((HEAD, FramesLost(pipeline=PIPELINE, reason=""), b""))

    def receive_at_stage(self, machine: Machine, frame: Step | Resend, body: bytes) -> None:
        if isinstance(frame, Resend):
            machine.window.resend(frame)
            return
        match machine.window.admit(frame):
            case "run":
                machine.steps.append((frame, body))
            case "gap":
                self.report_loss()

    def compute(self) -> None:
        stage, machine = self.choose_stage()
        if not machine.steps:
            return
        step, body = machine.steps.popleft()
        self.runs[stage, step.session, step.step] += 1
        assert not step.step or self.runs[stage, step.session, step.step] == 1, "it ran twice"
        ids = {"pipeline": step.pipeline, "session": step.session}
        if step.session != machine.session:
            machine.session = step.session
            machine.kv = 0
            machine.reports.append(OffloadedBlocks(**ids, blocks={}, device=stage))
        if fails(step.session, step.step, stage):
            machine.window.add_result(Nack(**ids, step=step.step, code="bad-step", reason=""))
            return
        if step.store:
            machine.reports.append(CopyDone(**ids, event=step.store.event, device=stage))
        machine.kv = compute(machine.kv, body)
        if machine is self.machines[-1]:
            tokens = (SampledToken(0, 0, machine.kv),)
            machine.window.add_result(Sampled(**ids, step=step.step, tokens=tokens))
        else:
            machine.window.add_result(step, encode(machine.kv))

    def forward(self) -> None:
        stage, machine = self.choose_stage()
        if (outgoing := machine.window.next_frame()) is None or machine.is_spare:
            return
        frame, body = outgoing
        receiver = stage + 1 if isinstance(frame, Step | Resend) else HEAD
        if frame.pipeline == PIPELINE and receiver < len(self.machines):
            self.frames.append((receiver, frame, body))

    def report(self) -> None:
        _, machine = self.choose_stage()
        if machine.reports:
            machine.window.add_report(machine.reports[0])
            self.frames.append((HEAD, machine.reports.popleft(), b""))

    def change_plan(self) -> None:
        """A stage becomes a spare, or returns to its pipeline."""
        spares = [machine for machine in self.machines if machine.is_spare]
        machine = spares[0] if spares else self.choose_stage()[1]
        machine.is_spare = not machine.is_spare
        self.report_loss()

    def restart_executor(self) -> None:
        _, machine = self.choose_stage()
        machine.restart_executor()
        machine.window.end_session()

    def restart_daemon(self) -> None:
        stage, _ = self.choose_stage()
        self.machines[stage] = Machine()
        # No frame of a connection outlives it.
        self.frames = [frame for frame in self.frames if frame[0] != stage]

    def serve_other(self) -> None:
        """The other side of a partition puts a stage into a pipeline of its own."""
        _, machine = self.choose_stage()
        self.receive_at_stage(machine, make_step(next(self.sessions), 0, "other"), b"")

    # The links.

    def deliver(self) -> None:
        if not self.frames:
            return
        receiver, frame, body = self.frames.pop(0)
        if receiver == HEAD:
            self.receive_at_head(frame)
        elif not self.machines[receiver].is_spare:
            self.receive_at_stage(self.machines[receiver], frame, body)

    def lose(self) -> None:
        if self.frames:
            self.frames.pop(self.random.randrange(len(self.frames)))
            self.report_loss()

    def repeat(self) -> None:
        if self.frames:
            self.frames.append(self.random.choice(self.frames))

    def delay(self) -> None:
        if self.frames:
            self.frames.append(self.frames.pop(0))

    # The history.

    def run(self, num_events: int) -> None:
        for event in self.random.choices(list(self.events), self.events.values(), k=num_events):
            event()
            for machine in self.machines:
                assert len(machine.window._results) <= len(self.machines) + 1, "it keeps too much"

    def heal(self) -> None:
        """Lose nothing more, and check that a new step and all before it come back."""
        for machine in self.machines:
            machine.is_spare = False
        for _ in range(8):
            if not self.expected:
                self.send_step()
            self.wait(CHECK_EVERY_S)
            while self.frames or any(machine.has_work for machine in self.machines):
                for event in (self.deliver, self.compute, self.forward, self.report):
                    event()
        assert not self.expected
        assert not self.copies


def run_histories(seeds: range, *, loses_kv: bool) -> list[History]:
    histories = [History(seed, loses_kv=loses_kv) for seed in seeds]
    for history in histories:
        history.run(2500)
        history.heal()
    return histories


SEEDS = [
    pytest.param(range(60), id="few"),
    pytest.param(range(60, 5000), id="many", marks=pytest.mark.extended),
]


@pytest.mark.parametrize("seeds", SEEDS)
def test_a_session_outlasts_lost_frames_and_changed_plans(seeds: range) -> None:
    histories = run_histories(seeds, loses_kv=False)
    assert all(history.num_sessions == 1 for history in histories)
    assert sum(history.num_tokens for history in histories) > 20 * len(seeds)


@pytest.mark.parametrize("seeds", SEEDS)
def test_a_stage_that_lost_its_kv_refuses_the_session(seeds: range) -> None:
    histories = run_histories(seeds, loses_kv=True)
    assert sum(history.num_sessions for history in histories) > 3 * len(seeds)


def open_window() -> HeadWindow:
    """Return a window with step 1 in flight."""
    window = HeadWindow(PIPELINE, 1, now=0.0)
    window.add(make_step(1, 0), b"")
    assert not window.has_room
    window.receive(Sampled(pipeline=PIPELINE, session=1, step=0, tokens=()))
    window.add(make_step(1, 1), b"")
    return window


def test_is_stuck_counts_polls_and_ignores_a_clock_jump() -> None:
    window = open_window()
    for check in range(round(STEP_DEADLINE_S / CHECK_EVERY_S) + 1):
        assert not window.is_stuck
        window.poll(3600.0 + check * CHECK_EVERY_S, None)
    assert window.is_stuck


def test_is_cut_is_set_after_max_unanswered_resends_until_result_arrives() -> None:
    window = open_window()
    now = 0.0
    for _ in range(MAX_VAIN_RESENDS):
        assert not window.is_cut
        window.on_loss(now)
        assert now < window.next_wakeup <= now + MAX_RESEND_DELAY_S
        now = window.next_wakeup
        assert [type(frame) for frame, _ in window.poll(now, None)] == [Step, Resend]
    assert window.is_cut
    window.receive(Sampled(pipeline=PIPELINE, session=1, step=1, tokens=()))
    assert not window.is_cut


def test_stage_window_without_acks_admits_steps_but_keeps_few_results() -> None:
    window = StageWindow()
    for number in range(3 * MAX_WINDOW):
        step = replace(make_step(1, number), previous_step=number - 1 if number else None)
        assert window.admit(step) == "run"
        window.add_result(step, b"hidden states")
    bodies = [body for _, body in iter(window.next_frame, None)]
    assert len(bodies) <= MAX_WINDOW + 1

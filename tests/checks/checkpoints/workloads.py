"""Seeded agents, people and scripts, and the workloads that they make up."""

from collections.abc import Callable
from typing import Any

from tests.checks.checkpoints.blind_workloads import BLIND_WORKLOADS
from tests.checks.checkpoints.texts import (
    END,
    OPEN,
    REMINDER,
    THINK,
    Ask,
    Client,
    Dice,
    Event,
    Text,
    join,
    length,
)

REQUEST_S = 5
"""When clients are interleaved, each request counts as this long."""


def side_request(dice: Dice, key: str, system: Text) -> Ask:
    return Ask(key, "side request", system + END + dice.text(300) + END + OPEN, dice.text(15))


def agent(
    dice: Dice,
    num_turns: int,
    key: str = "owner",
    *,
    side_requests: float = 0,
    side_questions: float = 0,
    subagents: float = 0,
    cancels: float = 0,
    rewinds: float = 0,
    prunes: float = 0,
    drops_reasoning: bool = False,
    has_clock: bool = False,
    has_reminder: bool = False,
    results_as_user: bool = False,
    max_tokens: int = 50_000,
) -> Client:
    """Work on tasks with tools. The floats are chances. A side question repeats the conversation,
    and a reminder ends only the last message."""
    system = dice.text(11_000, 0.3, 20_000)
    after_clock = dice.text(600)
    side_system = dice.text(250)
    subagent_system = dice.text(4000, 0.4) + END
    rewrites = dice.choice([0, 0, 0.2])  # A call is not rendered as the model wrote it.
    history: Text = []
    task_starts: list[Text] = []
    while num_turns > 0:
        label = "user's turn"
        results = [at for at, passage in enumerate(history) if at > 4 and passage.length > 500]
        if not history or length(history) > max_tokens - 6000 or dice.happens(0.15):
            label = "new session"
            history = system + (dice.text(8) + after_clock if has_clock else []) + END
            task_starts = []
        elif dice.happens(rewinds):
            label = "rewind"
            history = dice.choice(task_starts[-3:])
        elif dice.happens(prunes) and results:
            label = "pruned"
            pruned = dice.choice(results)
            history = history[:pruned] + dice.text(10) + history[pruned + 1 :]
        task_starts.append(history)
        task = dice.text(4000) if label == "new session" else dice.text(60, 1.2)
        history = without_reasoning = history + task + END
        num_steps = dice.choice([1, 3, 5, 8, 16])
        for step in range(num_steps):
            num_turns -= 1
            reasoning = dice.text(60, 1.1, 1500)
            call = dice.text(50, 0.9, 800)
            prompt = (history[:-1] + REMINDER + END if has_reminder else history) + OPEN + THINK
            ask = Ask(key, label, prompt, reasoning + call, results_as_user or not step)
            if dice.happens(cancels):
                offset = dice.randint(-history[-2].length, length(ask.answer) - 2)
                yield ask._replace(cancel_at=length(prompt) + offset)
                break
            yield ask
            label = "tool result"
            if dice.happens(rewrites):
                call = dice.text(length(call), 0)
            history = history + OPEN + THINK + reasoning + call + END
            without_reasoning = without_reasoning + OPEN + call + END
            if dice.happens(side_requests):
                for _ in range(dice.choice([1, 1, 2, 4])):
                    yield side_request(dice, key, side_system)
            if dice.happens(side_questions):
                yield Ask(key, "side request", history + dice.text(200) + END + OPEN, dice.text(20))
                label = "after a side request"
            if step == num_steps - 1 or length(history) > max_tokens or num_turns <= 0:
                break
            if dice.happens(subagents):
                start = dice.choice([subagent_system, task_starts[0], history])
                yield from run_subagents(dice, key, start)
                num_turns -= 4
                label = "after subagents"
            result = dice.text(2500) if dice.happens(0.25) else dice.text(45, 1.1)
            history = history + result + END
            without_reasoning = without_reasoning + result + END
            yield dice.choice([0.2, 0.2, 1, 1, 1, 3, 3, 10, 10, 45])
        if drops_reasoning:
            history = without_reasoning
        yield dice.choice([10, 20, 60, 120, 240, 900])


def run_subagents(dice: Dice, key: str, start: Text) -> Client:
    histories = [start] * dice.randint(1, 3)
    for step in range(dice.randint(3, 6)):
        asks = []
        for history in histories:
            prompt = history + dice.text(500, 1, 3000) + END + OPEN
            asks.append(Ask(key, "subagent", prompt, dice.text(60), is_user_turn=not step))
        histories = [ask.prompt + ask.answer + END for ask in asks]
        if max(map(length, histories)) < 62_000:
            yield asks


def person(
    dice: Dice,
    num_turns: int,
    key: str,
    *,
    edits: float = 0.03,
    regenerates: float = 0.03,
    cancels: float = 0.02,
    drops_reasoning: bool = False,
    has_clock: bool = False,
    asks_for_titles: bool = False,
    replaces_question: bool = False,
) -> Client:
    """Chat. The floats are chances. A question that is replaced follows a document."""
    system = dice.text(3000 if has_clock else dice.choice([20, 20, 400, 2500]), 0.3)
    after_clock = dice.text(300)
    side_system = dice.text(250)
    chats: list[list[Text]] = []
    chat: list[Text] = []
    yield dice.uniform(0, 200)
    for _ in range(num_turns):
        label = "chat"
        if not chat or dice.happens(0.12) or length(join(chat)) > 30_000:
            label = "new chat"
            chat = []
            chats.append(chat)
            has_document = replaces_question or dice.happens(0.35)
            document = dice.text(5000, max_tokens=20_000) if has_document else []
        elif dice.happens(0.06):
            label = "old chat"
            chat = dice.choice(chats)
        message = (document if not chat or replaces_question else []) + dice.text(35, 1) + END
        if chat and replaces_question:
            label = "other question"
            chat.clear()
        elif chat and dice.happens(regenerates):
            label = "regenerate"
            message = chat[-2]
            del chat[-2:]
        elif chat and dice.happens(edits):
            label = "edit"
            num_dropped = min(len(chat), dice.choice([2, 2, 2, 4, 6]))
            message = chat[-num_dropped][:-2] + message
            del chat[-num_dropped:]
        clock = dice.text(8) + after_clock if has_clock else []
        prompt = system + clock + END + join(chat) + message + OPEN
        [reply] = dice.text(200, max_tokens=1200)
        ask = Ask(key, label, prompt, [reply])
        if drops_reasoning:
            ask = Ask(key, label, prompt + THINK, [*dice.text(150), reply])
        if dice.happens(cancels):
            num_cut = dice.randint(2, reply.length - 1)
            ask = ask._replace(cancel_at=length(ask.prompt + ask.answer) - num_cut)
            reply = reply._replace(length=reply.length - num_cut)
        yield ask
        chat += [message, [*OPEN, reply, *END]]
        if asks_for_titles:
            for _ in range(3 if label == "new chat" else 1):
                yield side_request(dice, key, side_system)
        yield dice.choice([10, 20, 20, 40, 90, 700])


def family(dice: Dice, num_people: int, num_turns: int, **habits: Any) -> list[Client]:
    people = []
    for index in range(num_people):
        habits |= {"drops_reasoning": dice.happens(0.5), "asks_for_titles": dice.happens(0.3)}
        people.append(person(dice, num_turns, f"guest {index}", **habits))
    return people


def trouble(dice: Dice, event: Event) -> Client:
    for _ in range(4):
        yield dice.uniform(100, 500)
        yield event


def single_requests(dice: Dice, system_tokens: int, message_tokens: int) -> Client:
    """Send requests that nothing continues, as a script does."""
    system = dice.text(system_tokens, 0) + END
    for _ in range(100):
        prompt = system + dice.text(message_tokens, 0.2) + END + OPEN
        yield Ask("owner", "single request", prompt, dice.text(40))
        yield 40 if dice.happens(0.05) else 1


Workload = Callable[[Dice], list[Client]]
HOUSEHOLDS: dict[str, Workload] = {
    "agent": lambda dice: [agent(dice, 45)],
    "agent drops reasoning": lambda dice: [agent(dice, 45, drops_reasoning=True)],
    "side requests": lambda dice: [agent(dice, 30, side_requests=0.4, side_questions=0.2)],
    "subagents": lambda dice: [agent(dice, 40, subagents=0.15, side_requests=0.1)],
    "results as user": lambda dice: [
        agent(dice, 40, results_as_user=True, has_reminder=dice.happens(0.5))
    ],
    "rewinds, pruning": lambda dice: [agent(dice, 45, rewinds=0.3, prunes=0.3)],
    "cancels": lambda dice: [agent(dice, 30, cancels=0.2), *family(dice, 1, 12, cancels=0.3)],
    "two agents": lambda dice: [
        agent(dice, 25, key, drops_reasoning=dice.happens(0.5)) for key in ("owner", "partner")
    ],
    "agent and family": lambda dice: [
        agent(dice, 30, drops_reasoning=dice.happens(0.5), side_requests=0.1),
        *family(dice, 2, 10),
    ],
    "family": lambda dice: family(dice, 4, 12),
    "edits, regenerate": lambda dice: [
        *family(dice, 2, 18, edits=0.25, regenerates=0.15),
        person(dice, 8, "reader", replaces_question=True),
    ],
    "clock": lambda dice: [
        agent(dice, 30, has_clock=True, max_tokens=26_000),
        *family(dice, 1, 10, has_clock=True),
    ],
    "crash": lambda dice: [
        agent(dice, 35, drops_reasoning=dice.happens(0.5)),
        *family(dice, 1, 10),
        trouble(dice, "crash"),
    ],
    "unload": lambda dice: [
        agent(dice, 30, drops_reasoning=dice.happens(0.5)),
        *family(dice, 2, 8),
        trouble(dice, "unload"),
    ],
}
SCRIPTS: dict[str, Workload] = {
    "script": lambda dice: [single_requests(dice, 20, 1500)],
    "script with instructions": lambda dice: [single_requests(dice, 500, 1000)],
}
WORKLOADS = HOUSEHOLDS | BLIND_WORKLOADS | SCRIPTS
WORKLOADS["crowd"] = lambda dice: family(dice, 60, 6)
WORKLOADS["long day"] = lambda dice: [
    agent(dice, 200, side_requests=0.1, subagents=0.03, drops_reasoning=True),
    *family(dice, 2, 40),
]


def build_events(workload: str, seed: str | int) -> list[tuple[float, Event]]:
    """Interleave a workload's clients. Return each event with the seconds of the pause before."""
    timed: list[tuple[float, Event]] = []
    for client in WORKLOADS[workload](Dice(seed)):
        now = 0.0
        for action in client:
            if isinstance(action, int | float):
                now += action
            else:
                timed.append((now, [action] if isinstance(action, Ask) else action))
                now += REQUEST_S
    events: list[tuple[float, Event]] = []
    free_at = 0.0
    for at, event in sorted(timed, key=lambda pair: pair[0]):
        running = events[-1][1] if at < free_at - 0.01 else None
        if isinstance(running, list) and isinstance(event, list):
            running.extend(event)
        else:
            events.append((max(0, at - free_at), event))
            free_at = at + REQUEST_S
    return events

"""Three workloads whose author had not yet read the policy."""

from tests.checks.checkpoints.texts import END, OPEN, Ask, Client, Dice, Text, join, length


def compacting_agent(dice: Dice, num_turns: int) -> Client:
    """Work in two terminals that share a system prompt. Summarize a history that grows long."""
    system = dice.text(22_000, 0.2, 30_000) + END
    histories: list[list[Text]] = [[], []]
    while num_turns > 0:
        history = dice.choice(histories)
        history.append(dice.text(150) + END)
        for step in range(dice.randint(2, 9)):
            num_turns -= 1
            label = "tool result" if step else "user's turn"
            if length(join(history)) > 14_000:
                summary = dice.text(700, 0.3)
                prompt = system + join(history) + dice.text(200) + END + OPEN
                yield Ask("owner", "summary", prompt, summary)
                history[:] = [summary + END, *history[-2:]]
                label = "after a summary"
            call = dice.text(120, 1, 1500)
            yield Ask("owner", label, system + join(history) + OPEN, call, is_user_turn=not step)
            history += [OPEN + call + END, dice.text(700, 1.1, 6000) + END]
            yield dice.choice([0.5, 2, 5, 90])
        yield dice.choice([15, 100, 1800])


def retrieval_chat(dice: Dice, num_turns: int, key: str) -> Client:
    """Put search results before the last question only, and forget the oldest messages."""
    system = dice.text(1200) + END
    history: list[Text] = []
    for _ in range(num_turns):
        if length(join(history)) > 6000:
            del history[: len(history) // 2]
        question = dice.text(40) + END
        results = dice.text(2500, 0.4) if dice.happens(0.7) else []
        reply = dice.text(450, 0.5)
        yield Ask(key, "retrieval", system + join(history) + results + question + OPEN, reply)
        history.append(question + OPEN + reply + END)
        yield dice.choice([15, 40, 120, 600])


def batch_job(dice: Dice, num_bursts: int) -> Client:
    """Classify documents after the same examples, three at a time. Ask twice about some."""
    examples = join([dice.text(300) + END for _ in range(8)])
    for _ in range(num_bursts):
        yield dice.uniform(60, 700)
        for _ in range(4):
            prompts = [examples + dice.text(900, 1) + END + OPEN for _ in range(3)]
            asks = [Ask("owner", "batch", prompt, dice.text(20)) for prompt in prompts]
            yield asks
            if dice.happens(0.3):
                prompt = asks[0].prompt + asks[0].answer + END + dice.text(30) + END + OPEN
                yield Ask("owner", "batch retry", prompt, dice.text(20))


BLIND_WORKLOADS = {
    "compaction": lambda dice: [compacting_agent(dice, 45)],
    "retrieval": lambda dice: [retrieval_chat(dice, 16, key) for key in ("ann", "bob", "cy")],
    "batch beside agent": lambda dice: [compacting_agent(dice, 20), batch_job(dice, 3)],
}

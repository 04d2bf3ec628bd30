"""Takes a household through the events of a month, and checks pxd's promises at each.

Speeds are compared in the seconds that the cards charge, which do not depend on this host's load.

- Beside a guest, the passes of an agent's file may cost only so much more, and neither of the two
  may wait for all of the other, or lose its cache.
- An answer that a reset, lost packets or a nap interrupts must equal an undisturbed one. If the
  laptop stays away and the others cannot hold the model, the error must name it.
- Without the laptop or a card, the context must not shrink. The model may stop or be much slower
  only if its status names the machine and the reason.
- A second model must answer with the upload that was last pulled, even once the hub has lost it.
- Once all is back, so are context and speed, and stages that have not moved still have their cache.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import chain, pairwise

from pxd.api_types.status import ModelView
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.workload import PROMPT_TOKENS, TURN_INPUT_TOKENS
from pxd.wire import MAX_DRAFT_TOKENS
from tests.checks.households.computer import Computer, Failure, Refusal, passes_by_device
from tests.checks.households.household import (
    MODEL,
    POLL_S,
    SETTLE_S,
    Household,
    Promise,
    describe,
    eventually,
    find_model,
)
from tests.checks.households.people import Turn, read_beside_answer
from tests.checks.households.second_model import SecondModel

SPARE_TOKENS = 5000
"""What the agent's last long read leaves of its context, for two more turns."""
CHUNK_TOKENS = 2000
MAX_FILE_CHUNKS = 5
"""Two such files still fit into the agent's context."""
GUEST_TOKENS = 100
ANSWER_TOKENS = 8
"""Real answers are longer. Decoding them would only take time."""
INTERRUPTED_ANSWER_TOKENS = 200
OUTPUT_TOKENS_PER_QUESTION = 100
NAP_S = 60.0
GAP_S = 8.0
LOST_ANSWER_TIMEOUT_S = 180.0
"""Without it, an answer that no other machine can finish would wait for over ten minutes."""
GAME_SHARE = 0.9
"""What a game takes of a card's offer."""

MAX_REREAD_TOKENS = 256
"""A turn that reads more tokens again has lost its cache."""
MAX_GUEST_SLOWDOWN = 2.0
"""The smaller chunks beside a guest may cost half as much again, and the context has grown."""
MAX_GUEST_PAUSE = 0.9
"""As a share of the time in which the agent's file is read."""
MAX_SILENT_SLOWDOWN = 3.0
MAX_NAP_SLOWDOWN = 2.4
"""With the conversation that a repair reads again, this is three times slower."""
MAX_LASTING_SLOWDOWN = 1.3


class Month:
    """The agent is on the owner's machine. The laptop is the last machine that has a stage."""

    def __init__(self, home: Household, second_model: SecondModel | None) -> None:
        self._home = home
        self._second_model = second_model
        used = {stage.computer for stage in home.row.stages}
        self._workers = [computer for computer in home.computers if computer.name in used]
        self._laptop = home.computers[-1] if self._workers == [home.owner] else self._workers[-1]
        self._agent = home.open_chat("agent", home.owner, PROMPT_TOKENS // 2)
        self._guest = home.open_chat("guest", home.computers[-1], 2 * MAX_REREAD_TOKENS)
        self._context = min(home.row.context, AGENT_CONTEXT)
        self._bits = self._read_bits()
        self._usual_s = self._time_question()
        self._stages = home.row.stages
        """Where the agent's conversation is cached."""

    def run(self) -> None:
        with self._event("an agent works, and a guest chats", Promise.SHARE):
            self._agent.send(PROMPT_TOKENS // 2, ANSWER_TOKENS)
            self._take_turns()
            self._read_beside_guest()
        if self._second_model:
            with self._event("a second model arrives, and is uploaded anew", Promise.STAYS):
                self._second_model.arrive(self._laptop)
        if len(self._home.computers) > 1:
            with self._event(f"{self._laptop.name}'s connections are reset", Promise.ANSWER):
                self._interrupt_answer(self._reset)
            with self._event(f"{self._laptop.name} loses its Wi-Fi briefly", Promise.ANSWER):
                self._interrupt_answer(self._gap)
        with self._event(f"{self._laptop.name} sleeps for a minute", Promise.ANSWER):
            self._interrupt_answer(self._nap)
            self._check_as_it_was("the nap")
        if self._second_model:
            with self._event("the second model is updated", Promise.STAYS):
                self._second_model.update()
        with self._event("all machines restart, in reverse order", Promise.RETURNS):
            self._restart()
        if self._second_model:
            with self._event("the second model is used, and removed", Promise.STAYS):
                self._second_model.remove()
        if gamer := next((pc for pc in self._workers if pc.gpu.has_own_memory), None):
            with self._event(f"a game takes a card of {gamer.name}", Promise.KEEPS):
                self._play(gamer)
        with self._event("the agent fills its context", Promise.SHARE):
            self._work(max(1, self._context - SPARE_TOKENS - self._agent.num_tokens))
            # Since the restart, pxd does not know the guest's short chat. Until a turn continues
            # it, it counts as a single request, for which a full memory evicts little.
            self._guest.send(GUEST_TOKENS, ANSWER_TOKENS)
            self._take_turns()
        if self._laptop is not self._home.owner:
            with self._event(f"{self._laptop.name} sleeps for good", Promise.KEEPS):
                self._lose_laptop()

    @contextmanager
    def _event(self, title: str, promise: Promise) -> Iterator[None]:
        """Blame a `Failure` on `promise`."""
        self._home.say(title)
        try:
            yield
        except Failure as error:
            raise Failure(f'"{promise}", but when {title}, {error}') from error
        self._home.check_memory()

    def _take_turns(self) -> None:
        """The agent and the guest alternate. Neither may push the other out of the cache."""
        home = self._home
        self._guest.send(GUEST_TOKENS, ANSWER_TOKENS)
        num_buffers = home.check_memory()
        for _ in range(2):
            self._work()
            num_reread = self._guest.send(GUEST_TOKENS, ANSWER_TOKENS).num_reread
            problem = f"the guest's chat is read again beside {self._agent.num_tokens:,} tokens"
            home.expect(num_reread <= MAX_REREAD_TOKENS, Promise.SHARE, problem)
        home.expect(home.check_memory() == num_buffers, Promise.SHARE, "a turn reloads a stage")

    def _work(self, num_tokens: int = TURN_INPUT_TOKENS, promise: Promise = Promise.SHARE) -> None:
        """Take a turn of the agent, whose conversation must be cached unless stages have moved."""
        home = self._home
        num_reread = self._agent.send(num_tokens, ANSWER_TOKENS).num_reread
        if home.stages() == self._stages:
            home.row.num_reread = max(home.row.num_reread, num_reread)
            problem = f"{num_reread:,} of the agent's tokens are read again"
            home.expect(num_reread <= MAX_REREAD_TOKENS, promise, problem)
        elif num_reread > MAX_REREAD_TOKENS:
            home.say(f"  stages have moved, so {num_reread:,} tokens are read again")
        self._stages = home.stages()

    def _read_beside_guest(self) -> None:
        home = self._home
        # Each stage may have a chunk in flight, so a shorter file would pass in one go.
        num_tokens = CHUNK_TOKENS * min(len(self._stages) + 1, MAX_FILE_CHUNKS)
        alone = self._agent.send(num_tokens, 1)
        guest = home.open_chat("guest", home.computers[-1])
        shared, answer = read_beside_answer(self._agent, num_tokens, guest)
        alone_s = self._price_prompt(alone)
        shared_s = self._price_prompt(shared)
        pause_s = max(home.charged_seconds(*gap) for gap in pairwise(answer.token_times))
        home.row.guest_slowdown = shared_s / alone_s
        seen = f"a file's passes take {alone_s:.1f} s alone, and {shared_s:.1f} s beside a guest"
        seen += f" who waits for up to {pause_s:.1f} s"
        home.say(f"  {seen}")
        home.expect(shared_s <= MAX_GUEST_SLOWDOWN * alone_s, Promise.SHARE, seen)
        home.expect(pause_s <= MAX_GUEST_PAUSE * shared_s, Promise.SHARE, seen)
        home.expect(shared.end < answer.end, Promise.SHARE, "a file waits for a guest's answer")

    def _price_prompt(self, turn: Turn) -> float:
        """Leave out the decode passes. A guest's get half of the time by the clock, so their number
        depends on this host."""
        passes = chain(*passes_by_device(self._home.computers, turn.start, turn.end))
        return sum(one.seconds for one in passes if one.tokens > MAX_DRAFT_TOKENS + 1)

    def _interrupt_answer(self, lapse: Callable[[Future[Turn]], None]) -> None:
        """A lapse must not change the answer. Unless stages move, it must not cost the cache."""
        home = self._home
        answer = self._agent.send_in_background(TURN_INPUT_TOKENS, INTERRUPTED_ANSWER_TOKENS)
        self._agent.wait_for_first_token()
        stages = self._stages
        lapse(answer)
        turn = answer.result()
        if self._stages == stages == home.stages():
            by_device = passes_by_device(home.computers, turn.first_token_at, turn.end)
            # Every stage reads them. Some devices also run the second model's self-test.
            num_reread = min(
                sum(one.tokens for one in passes if one.tokens > MAX_DRAFT_TOKENS + 1)
                for passes in by_device[: len(stages)]
            )
            seen = f"{num_reread:,} of the agent's tokens are read again"
            home.say(f"  {seen}")
            home.expect(num_reread <= MAX_REREAD_TOKENS, Promise.ANSWER, seen)
        self._check_answer(answer)

    def _reset(self, _: Future[Turn]) -> None:
        others = (other for other in self._home.computers if other is not self._laptop)
        self._laptop.host.reset_connections(*chain(*(other.host.addresses for other in others)))

    def _gap(self, _: Future[Turn]) -> None:
        self._laptop.drop_packets()
        time.sleep(GAP_S)
        self._laptop.wake()

    def _nap(self, answer: Future[Turn]) -> None:
        home = self._home
        self._laptop.sleep()
        wake_at = time.monotonic() + NAP_S
        if self._laptop is not home.owner:
            self._wait_until_missed()
            if eventually(lambda: home.model().state == "serving", wake_at - time.monotonic()):
                answer.result()  # Its passes would count towards the question's.
                self._stages = home.stages()
                loss = self._find_loss(MAX_NAP_SLOWDOWN)
                home.expect(not loss, Promise.KEEPS, f"a mere nap moves it, and {loss}")
            else:
                self._check_without(self._laptop)
        time.sleep(max(0, wake_at - time.monotonic()))
        self._laptop.wake()

    def _wait_until_missed(self) -> None:
        if not eventually(lambda: not all(node.live for node in self._home.owner.status().nodes)):
            raise Failure("it stays online in the status")

    def _check_answer(self, interrupted: Future[Turn]) -> None:
        """A card's tokens follow from their positions, so a second answer must be the same."""
        turn = interrupted.result()
        pause_s = max(end - start for start, end in pairwise(turn.token_times))
        charged_s = self._home.charged_seconds(turn.start, turn.end)
        self._home.say(f"  the answer pauses for {pause_s:.0f} s, and costs {charged_s:.0f} s")
        is_same = turn.text == self._agent.regenerate(INTERRUPTED_ANSWER_TOKENS).text
        self._home.expect(is_same, Promise.ANSWER, "it differs from an undisturbed one")
        self._stages = self._home.stages()

    def _restart(self) -> None:
        computers = self._home.computers
        with ThreadPoolExecutor(len(computers)) as pool:
            list(pool.map(Computer.shut_down, computers))
        for computer in reversed(computers):
            computer.start()
            # It may be alone for long, and is then held to the same promise.
            self._check_context(self._wait_for_decision(computer))
        self._check_as_it_was("the restart")

    def _play(self, pc: Computer) -> None:
        """A game cannot take what pxd holds, so it starts first after a reboot."""
        pc.shut_down()
        pc.take_from_card(int(GAME_SHARE * pc.gpu.offer))
        pc.start()
        self._home.wait_for_everybody()
        eventually(lambda: "`pxd start`" not in _explanation(self._home.model()))
        self._check_without(pc, "other programs")
        if self._home.stages() not in ([], self._stages):
            self._stages = []  # It has moved, and the agent has not spoken there.
        pc.take_from_card(0)
        self._check_as_it_was("the game")

    def _lose_laptop(self) -> None:
        """The others finish the answer, or its error names the laptop."""
        home = self._home
        self._agent = home.open_chat("agent", home.owner, 2 * CHUNK_TOKENS)
        self._agent.options["timeout"] = LOST_ANSWER_TIMEOUT_S
        answer = self._agent.send_in_background(GUEST_TOKENS, INTERRUPTED_ANSWER_TOKENS)
        self._agent.wait_for_first_token()
        self._laptop.sleep()
        self._wait_until_missed()
        try:
            self._check_answer(answer)
        except Refusal as error:
            model = home.model()
            if self._laptop.name not in str(error) or not _is_held_up(model):
                raise
        self._check_without(self._laptop)

    def _check_without(self, computer: Computer, reason: str = "") -> None:
        """The model must serve much as before, or its status must name `computer` and `reason`."""
        home = self._home

        def is_explained() -> bool:
            said = _explanation(home.model())
            return computer.name in said and reason in said

        model = self._wait_for_decision(home.owner)
        self._check_context(model)
        loss = self._find_loss(MAX_SILENT_SLOWDOWN)
        home.say(f"  {describe(home.stages())}; {loss or 'little is lost'}")
        if loss:
            said = _explanation(model) or "nothing"
            home.say(f"  status says: {said}")
            home.expect(eventually(is_explained, 20), Promise.KEEPS, f"{loss}; status says {said}")

    def _wait_for_decision(self, computer: Computer) -> ModelView:
        """Return the model's status once it serves, or is left waiting for something."""
        deadline = time.monotonic() + SETTLE_S
        while True:
            model = find_model(computer.status())
            is_decided = model.state == "serving" or _is_held_up(model)
            if is_decided and not model.retiring:
                return model
            if time.monotonic() > deadline:
                raise Failure(f"the model stays {model.state} on {computer.name}: {model.reason}")
            time.sleep(POLL_S)

    def _check_context(self, model: ModelView) -> None:
        """Within an hour, no status excuses listing a shorter context: it makes an agent cut its
        history short."""
        is_shorter = model.state == "serving" and model.context < self._context
        self._home.expect(not is_shorter, Promise.KEEPS, f"its context is {model.context:,}")

    def _check_as_it_was(self, event: str) -> None:
        home = self._home
        home.wait_for_everybody()
        losses: dict[str, str] = {}

        def find_loss() -> str:
            # Each plan is tried once: a model that is never idle would never move.
            model = home.model()
            plan = str(
                (model.state, model.context, model.degraded, model.pipelines, model.retiring)
            )
            if plan not in losses and "ten idle minutes" in model.degraded:
                # A minor gain is not worth the agent's conversation.
                losses[plan] = self._find_loss(MAX_SILENT_SLOWDOWN)
            elif plan not in losses:
                losses[plan] = model.degraded or self._find_loss(MAX_LASTING_SLOWDOWN)
            return losses[plan]

        eventually(lambda: not find_loss())
        home.say(f"  after {event}: {describe(home.stages())}, context {home.model().context:,}")
        home.expect(not find_loss(), Promise.RETURNS, f"after {event}, {find_loss()}")
        self._work(promise=Promise.RETURNS)

    def _find_loss(self, max_slowdown: float) -> str:
        """Say what the model lacks of its first day; empty if nothing."""
        model = self._home.model()
        if model.state != "serving" or model.retiring:
            return "it does not serve"
        if model.context < self._context:
            return f"its context is {model.context:,}"
        if self._read_bits() != self._bits:
            return f"it has {self._read_bits()} instead of {self._bits}"
        slowdown = self._time_question() / self._usual_s
        return f"it is {slowdown:.1f} times slower" if slowdown > max_slowdown else ""

    def _read_bits(self) -> str:
        status = self._home.owner.status()
        revisions = [model.revision[:8] for model in status.stored if model.name == MODEL]
        return f"the files {revisions} and KV bits {self._home.model().options.kv_bits}"

    def _time_question(self) -> float:
        """Return the seconds that the devices charge for a question with a session's mix of input
        and output. One try may also pay for a health check."""
        home = self._home
        # A self-test may start as late as the first request does.
        home.open_chat("guest", home.owner).send(GUEST_TOKENS, 1)
        home.wait_until_idle()
        tries = []
        for _ in range(2):
            # Drafts succeed by chance, so a token is priced by a pass without them, which is each
            # device's cheapest. An answer of two tokens has no room for drafts.
            turn = home.open_chat("guest", home.owner).send(TURN_INPUT_TOKENS, 2)
            by_device = passes_by_device(home.computers, turn.start, turn.end)
            token_s = sum(min(one.seconds for one in passes if one.tokens) for passes in by_device)
            prompt_s = home.charged_seconds(turn.start, turn.first_token_at)
            tries.append(prompt_s + OUTPUT_TOKENS_PER_QUESTION * token_s)
        return min(tries)


def _is_held_up(model: ModelView) -> bool:
    return model.is_blocked or model.is_degraded or model.waits_for_machine


def _explanation(model: ModelView) -> str:
    return " ".join(filter(None, (model.reason, model.degraded, *model.lacks)))

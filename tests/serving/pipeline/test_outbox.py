"""An ingress that takes its time gets all tokens, in fewer frames."""

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock, wait_all_tasks_blocked

from pxd.p2p.network import PeerUnreachable
from pxd.serving.pipeline import outbox as outbox_module
from pxd.serving.pipeline.outbox import MAX_TICK_S, RETRY_S, TICK_S, Outbox
from pxd.wire import Failure, Logprobs, Output


def output(request: str, index: int, *tokens: int, **more: object) -> Output:
    logprobs = tuple(Logprobs(-float(token)) for token in tokens)
    return Output(attempt_id=request, index=index, tokens=tokens, logprobs=logprobs, **more)  # type: ignore[arg-type]


class Ingress:
    """Stands for the network. Takes one frame whenever `take` is called."""

    def __init__(self) -> None:
        self.got: list[Output] = []
        self.failures = 0
        self.places = trio.Semaphore(0)

    async def send(self, peer: str, frame: Output) -> None:
        await self.places.acquire()
        if self.failures:
            self.failures -= 1
            self.places.release()
            raise PeerUnreachable("the way is broken")
        self.got.append(frame)

    async def take(self) -> None:
        self.places.release()
        await wait_all_tasks_blocked()


def outbox_to(ingress: Ingress, nursery: trio.Nursery) -> Outbox:
    return Outbox(ingress, nursery)  # type: ignore[arg-type]


async def test_queued_outputs_are_merged_per_request(nursery: trio.Nursery) -> None:
    ingress = Ingress()
    outbox = outbox_to(ingress, nursery)
    outbox.put("x", output("a", 0, 1))
    await wait_all_tasks_blocked()
    for each in (
        output("b", 5),
        output("a", 1, 2),
        output("a", 2, 3, 4, finish="length"),
        output("b", 5, failure=Failure.from_detail("executor-died", "why")),
    ):
        outbox.put("x", each)
    for _ in range(3):
        await ingress.take()
    assert ingress.got == [
        output("a", 0, 1),
        output("b", 5, failure=Failure.from_detail("executor-died", "why")),
        output("a", 1, 2, 3, 4, finish="length"),
    ]


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 3), st.booleans()), max_size=50))
def test_tokens_are_delivered_once_and_in_order_at_any_read_rate(
    events: list[tuple[str, int, bool]],
) -> None:
    async def main() -> None:
        ingress = Ingress()
        put: dict[str, list[int]] = {"a": [], "b": [], "c": []}
        async with trio.open_nursery() as nursery:
            outbox = outbox_to(ingress, nursery)
            for request, count, reads in events:
                known = len(put[request])
                tokens = range(known, known + count)
                outbox.put("x", output(request, known, *tokens))
                put[request] += tokens
                if reads:
                    await ingress.take()
            for _ in events:
                await ingress.take()
        for request, tokens in put.items():
            got = [each for each in ingress.got if each.attempt_id == request]
            assert [token for each in got for token in each.tokens] == tokens
            for each in got:
                assert list(each.tokens) == tokens[each.index : each.index + len(each.tokens)]
                assert [-scores.token for scores in each.logprobs] == list(each.tokens)

    trio.run(main)


async def test_max_waiting_limits_queued_requests_not_tokens(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox_module, "MAX_WAITING", 2)
    ingress = Ingress()
    outbox = outbox_to(ingress, nursery)
    for request in "abc":
        outbox.put("x", output(request, 0))
    for index in range(1000):
        outbox.put("x", output("b", index, index))
    for _ in range(3):
        await ingress.take()
    assert ingress.got == [output("b", 0, *range(1000)), output("c", 0)]


async def test_slow_ingress_does_not_block_sends_to_another_ingress(nursery: trio.Nursery) -> None:
    ingress = Ingress()
    outbox = outbox_to(ingress, nursery)
    for name in ("x", "y"):
        outbox.put(name, output(name, 0))
        outbox.put(name, output("later", 0))
    for _ in range(2):
        await ingress.take()
    assert {each.attempt_id for each in ingress.got} == {"x", "y"}


async def test_failed_send_is_retried_until_ingress_is_gone(
    clock: MockClock, nursery: trio.Nursery
) -> None:
    ingress = Ingress()
    outbox = outbox_to(ingress, nursery)
    ingress.failures = 3
    ingress.places.release()
    outbox.put("x", output("a", 0, 1))
    await trio.sleep(3.5 * RETRY_S)
    assert ingress.got == [output("a", 0, 1)]
    ingress.failures = 1 << 30
    ingress.places.release()
    outbox.put("x", output("a", 1, 2))
    await trio.sleep(10)
    outbox.on_ingress_gone("x")
    await trio.sleep(10)
    ingress.failures = 0
    outbox.put("x", output("new", 0, 1))
    await trio.sleep(10)
    assert ingress.got == [output("a", 0, 1), output("new", 0, 1)]


async def test_output_is_split_at_max_logprobs_per_frame(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox_module, "MAX_LOGPROBS_PER_FRAME", 2)
    ingress = Ingress()
    outbox = outbox_to(ingress, nursery)
    outbox.put("x", output("a", 0, 1, num_cached_tokens=64))
    outbox.put("x", output("a", 1, 2, 3, 4, 5, finish="length"))
    for _ in range(3):
        await ingress.take()
    assert ingress.got == [
        output("a", 0, 1, 2, num_cached_tokens=64),
        output("a", 2, 3, 4),
        output("a", 4, 5, finish="length"),
    ]


async def stream(nursery: trio.Nursery, token_s: float) -> list[tuple[float, Output]]:
    """Put an answer of 101 tokens, and return each frame with the delay of its first token."""
    frames = []

    class Network:
        async def send(self, peer, frame):
            frames.append((trio.current_time() - began - frame.index * token_s, frame))

    outbox = Outbox(Network(), nursery)
    began = trio.current_time()
    for index in range(100):
        outbox.put("x", output("a", index, index), may_wait=True)
        await trio.sleep(token_s)
    outbox.put("x", output("a", 100, 100, finish="stop"))
    await wait_all_tasks_blocked()
    assert [token for _, frame in frames for token in frame.tokens] == list(range(101))
    return frames


async def test_fast_stream_leaves_once_a_tick(clock: MockClock, nursery: trio.Nursery) -> None:
    frames = await stream(nursery, 0.004)
    assert len(frames) <= 0.4 / TICK_S + 2
    assert frames[0][0] == 0
    assert max(delay for delay, _ in frames) <= TICK_S + 1e-9


@pytest.mark.parametrize(("num_streams", "tick_s"), [(20, TICK_S), (60, 0.06), (300, MAX_TICK_S)])
async def test_crowd_gets_longer_ticks(clock, nursery, num_streams, tick_s):
    times = []

    class Network:
        async def send(self, peer, frame):
            if frame.attempt_id == "0":
                times.append(trio.current_time())

    outbox = Outbox(Network(), nursery)
    for index in range(30):
        for number in range(num_streams):
            outbox.put("x", output(str(number), index, index), may_wait=True)
        await trio.sleep(0.011)
    assert times[2] - times[1] == pytest.approx(tick_s)


async def test_stream_at_reading_speed_gets_each_token_at_once(
    clock: MockClock, nursery: trio.Nursery
) -> None:
    frames = await stream(nursery, 0.04)
    assert [delay for delay, _ in frames] == pytest.approx([0] * 101, abs=1e-9)

"""Injects the faults of a schedule, and undoes them."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path

import msgspec
import psutil
import trio

from pxd.bench.chat_stream import RequestFailed
from tests.checks.bench.bench import say
from tests.checks.fault_injection.changing_weights import ANSWER, QUESTION, ChangingWeights
from tests.checks.fault_injection.clients import expected_completions
from tests.checks.fault_injection.cluster import Cluster, Node
from tests.checks.fault_injection.questions import SHORT_TOKENS, Question
from tests.checks.fault_injection.schedule import RULES, Fault, Kind
from tests.checks.fault_injection.testbed import Testbed
from tests.support.errors import BenchError

COMMAND_EVERY_S = 1.0
COMMAND_WITHIN_S = 180.0
"""Other faults go on meanwhile, and each may have the model loaded anew."""
KEY = "node.key"
LONGEST_PACKET = 1300

DESCRIPTIONS: dict[Kind, str] = {
    "kill": "kill -9",
    "executor": "kill -9 of an executor",
    "freeze": "SIGSTOP",
    "hang": "SIGSTOP of the executors",
    "partition": "cut off",
    "reset": "connections reset",
    "gap": "no packets",
    "narrow": "large packets lost",
    "drain": "drain",
    "leave": "SIGTERM",
    "copy": "back with another one's identity",
    "model": "another model is served, too",
    "weights": "a model gets other weights",
    "disk": "full disk",
}


class InjectedFault(msgspec.Struct, frozen=True, kw_only=True):
    """A fault as it was carried out, in words. `at`: seconds since the run began."""

    at: float
    fault: Fault
    words: str


class FaultInjector:
    """Carries out faults. `failures` says which could not be carried out or undone."""

    def __init__(
        self,
        cluster: Cluster,
        testbed: Testbed,
        other_model: Path,
        began: float,
    ) -> None:
        self.done: list[InjectedFault] = []
        self.failures: list[str] = []
        self._cluster = cluster
        self._testbed = testbed
        self._other_model = str(other_model)
        self._changing = ChangingWeights(cluster.root / "trained")
        self._began = began
        # A fault may take longer than planned; the next one of its node waits for it, and so does
        # the next one of a kind that comes alone.
        self._turns = {name: trio.Lock() for name in (*RULES, *(n.name for n in cluster.nodes))}
        self._acts: dict[Kind, Callable[[list[Node]], AbstractAsyncContextManager[None]]] = {
            "kill": self._kill,
            "executor": self._executor,
            "freeze": self._freeze,
            "hang": self._hang,
            "partition": self._partition,
            "reset": self._reset,
            "gap": self._gap,
            "narrow": self._narrow,
            "drain": self._drain,
            "leave": self._leave,
            "copy": self._copy,
            "model": self._model,
            "weights": self._weights,
            "disk": self._disk,
        }

    async def run(self, faults: Sequence[Fault]) -> None:
        """Returns when the last one is over."""
        async with trio.open_nursery() as nursery:
            for fault in faults:
                await trio.sleep_until(self._began + fault.at)
                nursery.start_soon(self._commit, fault)

    async def _commit(self, fault: Fault) -> None:
        nodes = [self._cluster.nodes[index] for index in fault.indices]
        async with AsyncExitStack() as stack:
            if RULES[fault.kind].alone:
                await stack.enter_async_context(self._turns[fault.kind])
            # If the original started again meanwhile, it would be the one to take a new identity.
            originals = [self._original_of(nodes[0])] if fault.kind == "copy" else []
            for node in sorted(nodes + originals, key=lambda node: node.name):
                await stack.enter_async_context(self._turns[node.name])
            await self._carry_out(fault, nodes)

    async def _carry_out(self, fault: Fault, nodes: list[Node]) -> None:
        words = await self._words(fault, nodes)
        at = trio.current_time() - self._began
        self.done.append(InjectedFault(at=round(at, 1), fault=fault, words=words))
        say(f"{at:7.1f} s  {words}")
        try:
            async with self._acts[fault.kind](nodes):
                await trio.sleep(fault.lasting)
        except BenchError as error:
            self.failures.append(f"{words}, at {at:.1f} s: {error}")
            say(f"           {self.failures[-1]}")

    async def _words(self, fault: Fault, nodes: Sequence[Node]) -> str:
        parts = []
        for node in nodes:
            roles = await self._cluster.roles(node)
            parts.append(f"{node.name} ({roles})" if roles else node.name)
        words = " ".join([DESCRIPTIONS[fault.kind], *([": " + ", ".join(parts)] if parts else [])])
        return words.replace(" :", ":") + (f", {fault.lasting:g} s" if fault.lasting else "")

    @asynccontextmanager
    async def _kill(self, nodes: list[Node]) -> AsyncIterator[None]:
        [node] = nodes
        node.kill()
        yield
        await node.start()

    @asynccontextmanager
    async def _leave(self, nodes: list[Node]) -> AsyncIterator[None]:
        [node] = nodes
        await node.leave()
        yield
        await node.start()

    def _original_of(self, copy: Node) -> Node:
        return next(each for each in self._cluster.nodes if each is not copy)

    @asynccontextmanager
    async def _copy(self, nodes: list[Node]) -> AsyncIterator[None]:
        """Simulate a node whose disk was cloned from another's."""
        [node] = nodes
        other = self._original_of(node)
        await node.leave()
        key = (other.env.data_dir / KEY).read_bytes()
        (node.env.data_dir / KEY).write_bytes(key)
        yield
        await node.start(unlike=other.id)

    @asynccontextmanager
    async def _executor(self, nodes: list[Node]) -> AsyncIterator[None]:
        for process in nodes[0].executors()[:1]:
            _each([process], psutil.Process.kill)
        yield

    @asynccontextmanager
    async def _freeze(self, nodes: list[Node]) -> AsyncIterator[None]:
        [node] = nodes
        node.freeze()
        yield
        node.thaw()

    @asynccontextmanager
    async def _hang(self, nodes: list[Node]) -> AsyncIterator[None]:
        executors = nodes[0].executors()
        _each(executors, psutil.Process.suspend)
        yield
        _each(executors, psutil.Process.resume)

    @asynccontextmanager
    async def _partition(self, nodes: list[Node]) -> AsyncIterator[None]:
        indices = [self._cluster.nodes.index(node) for node in nodes]
        await trio.to_thread.run_sync(self._testbed.part, indices)
        yield
        await trio.to_thread.run_sync(self._testbed.heal)

    def _list_other_addresses(self, node: Node) -> list[str]:
        machines = (other.env.machine for other in self._cluster.nodes if other is not node)
        return [address for machine in machines if machine for address in machine.addresses]

    @asynccontextmanager
    async def _reset(self, nodes: list[Node]) -> AsyncIterator[None]:
        [node] = nodes
        assert node.env.machine
        others = self._list_other_addresses(node)
        await trio.to_thread.run_sync(node.env.machine.reset_connections, *others)
        yield

    @asynccontextmanager
    async def _gap(self, nodes: list[Node]) -> AsyncIterator[None]:
        [node] = nodes
        assert node.env.machine
        await trio.to_thread.run_sync(node.env.machine.block, *self._list_other_addresses(node))
        yield
        await trio.to_thread.run_sync(node.env.machine.heal)

    @asynccontextmanager
    async def _narrow(self, nodes: list[Node]) -> AsyncIterator[None]:
        [node] = nodes
        assert node.env.machine
        await trio.to_thread.run_sync(node.env.machine.narrow, LONGEST_PACKET)
        yield
        await trio.to_thread.run_sync(node.env.machine.widen)

    @asynccontextmanager
    async def _drain(self, nodes: list[Node]) -> AsyncIterator[None]:
        [node] = nodes
        await self._command("drain", "--no-wait", node.name)
        yield
        await self._command("resume", node.name)

    @asynccontextmanager
    async def _model(self, _: list[Node]) -> AsyncIterator[None]:
        await self._command("pin", "--no-wait", self._other_model)
        yield
        await self._command("stop", "--now", self._other_model)

    @asynccontextmanager
    async def _weights(self, _: list[Node]) -> AsyncIterator[None]:
        """After another `pxd pin`, only the new weights may serve requests."""
        name = str(self._changing.directory)
        await trio.to_thread.run_sync(self._changing.begin)
        await self._command("pin", "--no-wait", name)
        yield
        try:
            await trio.to_thread.run_sync(self._changing.finish)
            await self._command("pin", name)
            await self._check_answer(name)
        finally:
            await self._command("stop", "--now", name)

    async def _check_answer(self, model: str) -> None:
        """Raises `BenchError` unless a copy of the demo model answers as that does."""
        asked, why = Question(text=QUESTION, tokens=SHORT_TOKENS, model=model), "no node responds"
        with trio.move_on_after(COMMAND_WITHIN_S):
            while True:
                for node in self._cluster.awake:
                    try:
                        [found] = (await expected_completions(node, [asked], clients=0)).values()
                    except (BenchError, RequestFailed) as error:
                        why = f"{node.name}: {error}"
                        continue
                    if found.text == ANSWER:
                        return
                    raise BenchError(f"{node.name} answers {found.text!r}: old weights")
                await trio.sleep(COMMAND_EVERY_S)
        raise BenchError(f"the new weights are not served: {why}")

    @asynccontextmanager
    async def _disk(self, nodes: list[Node]) -> AsyncIterator[None]:
        [node] = nodes
        node.env.fill()
        yield
        node.env.free()

    async def _command(self, *arguments: str) -> None:
        """Run a command on any node, with retries: during a change, it may rightly be refused."""
        why = "no node responds"
        with trio.move_on_after(COMMAND_WITHIN_S):
            while True:
                for node in self._cluster.awake:
                    try:
                        await node.command(*arguments)
                    except BenchError as error:
                        why = f"{node.name} says: {error}"
                    else:
                        return
                await trio.sleep(COMMAND_EVERY_S)
        raise BenchError(f"`pxd {' '.join(arguments)}` fails: {why}")


def _each(processes: Sequence[psutil.Process], act: Callable[[psutil.Process], None]) -> None:
    for process in processes:
        try:
            act(process)
        except psutil.NoSuchProcess:
            # The daemon was faster.
            continue

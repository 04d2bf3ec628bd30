"""A daemon without a cluster: real answers to the API's questions, from a script."""

import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio
from msgspec.structs import replace

from pxd.admin.operations.api_keys import ApiKeys
from pxd.admin.operations.drain import Drain
from pxd.admin.operations.find_node import NodeCallError
from pxd.admin.operations.leave import ActiveRequests
from pxd.admin.operations.member_access import DEFAULT_GRACE_S
from pxd.admin.operations.model_settings import SettingsManager
from pxd.admin.operations.replicated_state import MAX_GRACE_S, AccessError
from pxd.admin.operations.response_exchange import ResponseExchange
from pxd.admin.operations.running_requests import RunningRequests
from pxd.admin.operations.step_logs import StepLogs
from pxd.admin.operations.variants import Variants
from pxd.admin.status.planner_inputs import Planning
from pxd.admin.usage.cluster_usage import ClusterUsage
from pxd.api.access.sharing import Sharing
from pxd.api.app import create_app
from pxd.api.http.server import serve
from pxd.api_types.events import Event
from pxd.api_types.operations import (
    Confirmations,
    DrainCost,
    DrainResult,
    KeyRotation,
    KickResult,
    ModelChoiceResult,
    NodeRef,
)
from pxd.api_types.search import FoundModel, Recommendation, SearchResult
from pxd.api_types.status import (
    ClusterStatus,
    ModelView,
    NodeView,
    PipelineStageView,
    Progress,
    StartupInfo,
)
from pxd.api_types.stored import (
    LocalModelView,
    PulledModelView,
    RemovedCopy,
    RemovedModel,
    StoredModel,
)
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.cluster.api_keys import ApiKey, ApiKeyTable
from pxd.cluster.bans import Ban
from pxd.cluster.model_choice import ChoiceError, ModelChoice, pin_model, unpin_model
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.reports import StageReport
from pxd.doctor.findings import DoctorReport, Finding, note, ok
from pxd.identity import InvitationStatus, Ticket
from pxd.model_options import ModelOptions, ToolSupport
from pxd.models.config import ModelConfig
from pxd.models.errors import ModelError
from pxd.serving.cluster_state.view import ChangeSignal
from pxd.serving.model_manager.shared_loads import SharedLoads
from pxd.serving.pipeline.step_log import StepLog
from pxd.serving.request_label import RequestLabel
from pxd.serving.requests.generation import (
    NO_KEY,
    Delta,
    Generation,
    Message,
    Prompt,
    Tenant,
    TextPair,
    TokenLogprobs,
    UnknownModel,
)
from pxd.serving.requests.model_hold import ModelLease
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.prompt_use import PromptUse
from pxd.settings import Settings
from pxd.web.routes import page_routes
from tests.serving.views import view
from tests.support.memory_network import MemoryHub

DEADLINE_S = 20.0
TICKET = "pxd1-a-ticket-for-tests"
TOKEN = "a-control-token-for-tests"

PEERS = {name: f"12D3KooW{name.capitalize() * 8}" for name in ("anna", "ben", "carl", "dora")}

Step = Delta | Exception | trio.Event | str | Progress
"""A piece of a scripted answer: something to say, to raise, to wait for, or why it waits."""


class FakeAnswer:
    """Runs through its script; tells how it was left."""

    def __init__(self, model: str, prompt_tokens: int, script: list[Step]) -> None:
        self.label = RequestLabel()
        self.model = model
        self.prompt_tokens = prompt_tokens
        self.prompt_use = PromptUse()
        self.cached = 0
        """The prompt's cached tokens, which are known with the first token."""
        self.prompt = ""
        self.prompt_ids = range(prompt_tokens)
        self.vocabulary = Vocabulary([])
        self.image_spans = ()
        self.prompt_logprobs = ()
        self.embedding = (0.6, 0.8)
        self.sampling = None
        self.drops_oldest = False
        self.may_reason = False
        self.recoveries = 0
        self.notice = WaitNotice()
        self.waiting = threading.Event()
        self.finished = False
        self.left = threading.Event()
        self._script = script

    async def __aenter__(self) -> "FakeAnswer":
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.left.set()

    async def __aiter__(self) -> AsyncIterator[Delta]:
        for step in self._script:
            if isinstance(step, trio.Event):
                self.waiting.set()
                await step.wait()
            elif isinstance(step, str):
                self.notice.set(step)
            elif isinstance(step, Progress):
                self.notice.set(self.notice.text, step)
            elif isinstance(step, Exception):
                raise step
            else:
                self.prompt_use.num_cached = self.cached
                self.prompt_use.num_read = self.prompt_tokens
                yield step
        self.finished = True

    @property
    def cancelled(self) -> bool:
        """Left before its end; waits until it was left at all."""
        assert self.left.wait(DEADLINE_S), "the answer was never left"
        return not self.finished


def echo(text: str) -> list[Step]:
    """The text's words, one token each, with a pause for thought before the first."""
    words = text.split(" ")
    pieces = [words[0], *(f" {word}" for word in words[1:])]
    return [Delta("", 1), *(Delta(piece, 1) for piece in pieces), Delta("", 0, "stop")]


class FakeIngress:
    """Serves the model `demo`: the next script of `scripts`, or else an echo."""

    def __init__(self) -> None:
        self.calls: list[tuple[str | None, tuple[Message, ...], Generation]] = []
        self.clients: list[str] = []
        self.sessions: list[str] = []
        self.tenants: list[Tenant] = []
        self.answers: list[FakeAnswer] = []
        self.scripts: deque[list[Step]] = deque()
        self.refusals: deque[Exception] = deque()
        self.prompt_logprobs: Sequence[TokenLogprobs] = ()
        self.cached = 0
        """Tokens of each prompt that are cached."""
        self.sees = True

    def image_refusal(self, asked: str | None, *, may_load: bool) -> str:
        return "" if self.sees else "demo cannot see images"

    async def count_tokens(
        self, model: str | None, prompt: Prompt, generation: Generation, tenant: Tenant
    ) -> int:
        return len((await self.generate(model, prompt, generation)).prompt.split())

    async def generate(
        self,
        model: str | None,
        prompt: Prompt,
        generation: Generation,
        client: str = "",
        session: str = "",
        tenant: Tenant = NO_KEY,
        notice: WaitNotice | None = None,
        label: RequestLabel | None = None,
    ) -> FakeAnswer:
        await trio.lowlevel.checkpoint()
        self.calls.append((model, prompt, generation))
        self.clients.append(client)
        self.sessions.append(session)
        self.tenants.append(tenant)
        if model not in (None, "demo"):
            raise UnknownModel(f"The model {model!r} is not served by this cluster")
        if self.refusals:
            raise self.refusals.popleft()
        parts = prompt.document if isinstance(prompt, TextPair) else prompt
        texts = [part.content if isinstance(part, Message) else str(part) for part in parts]
        text = prompt if isinstance(prompt, str) else " ".join(texts)
        script = (
            self.scripts.popleft()
            if self.scripts
            else echo(text if isinstance(prompt, str) else texts[-1])
        )
        stream = FakeAnswer("demo", len(text.split()), script)
        stream.label = label or stream.label
        stream.notice = notice or stream.notice
        stream.prompt, stream.cached = text, self.cached
        stream.prompt_logprobs = self.prompt_logprobs
        self.answers.append(stream)
        return stream


class FakeLoader:
    """Leaves all to the ingress, but knows that only `demo` is there."""

    def __init__(self) -> None:
        self.calls: list[dict[str, Any]] = []
        self.backlogs: set[object] = set()

    @asynccontextmanager
    async def use(self, asked: str | None, _: WaitNotice, **how: Any) -> AsyncIterator[ModelLease]:
        self.calls.append(how)
        if not how.get("capability", "completion") and asked not in (None, "demo"):
            raise UnknownModel(f"The model {asked!r} is not served by this cluster")
        yield ModelLease(asked)  # type: ignore[arg-type]

    async def find(self, asked: Any, *_: object, permitted=(), **__: object) -> Any:
        asked = asked or next(iter(permitted), None)
        if asked == "unheard-of":
            raise UnknownModel(f"there is no model {asked!r} here")
        return asked

    async def find_default(self, *_: object, permitted=(), **__: object) -> str:
        return next(iter(permitted), "demo")

    def stop(self, name: str) -> None:
        self.calls.append({"stop": name})

    def renew_keep_alive(self, name: str) -> None:
        self.calls.append({"keep": name})

    async def unload(self, asked: str | None) -> None:
        self.calls.append({"unload": asked})


def stage(start: int, end: int, state: str = "ready", **more: object) -> StageReport:
    return StageReport(model="demo", pipeline="p1", start=start, end=end, state=state, **more)  # type: ignore[arg-type]


def node(name: str, *stages: StageReport, **more: object) -> NodeView:
    fields = {
        "state": "alive",
        "device": "cpu: AMD EPYC 9554 64-Core Processor",
        "memory_gib": 15.5,
        "connected": True,
        "rtt_ms": 0.42,
        "version": "0.1.0",
        "tflops": 1.23,
        "bandwidth_gbs": 23.4,
        "since": 75.0,
    }
    return NodeView(id=PEERS[name], name=name, stages=list(stages), **(fields | more))  # type: ignore[arg-type]


def pipeline(*stages: tuple[str, int, int], state: str = "ready") -> list[PipelineStageView]:
    return [
        PipelineStageView(node=PEERS[name], start=start, end=end, state=state)
        for name, start, end in stages
    ]


def serving_status() -> ClusterStatus:
    """Three nodes that serve the demo model together, seen by anna."""
    return ClusterStatus(
        self_id=PEERS["anna"],
        leader=PEERS["ben"],
        term=4,
        epoch="4.2@enBenB",
        nodes=[
            node("anna", stage(0, 3), rtt_ms=None),
            node("ben", stage(3, 6)),
            node("carl", stage(6, 8)),
        ],
        models=[
            ModelView(
                name="demo",
                state="serving",
                reason="",
                layers=8,
                context=2048,
                capabilities=["completion", "tools"],
                pipelines=[pipeline(("anna", 0, 3), ("ben", 3, 6), ("carl", 6, 8))],
            )
        ],
        default_model="demo",
        http="http://127.0.0.1:8470",
        version="0.1.0",
        uptime=192.5,
    )


def report(*more: Finding) -> DoctorReport:
    """A node in good order, but for `more`."""
    found = (
        ok("node", "pxd has been up for 3 min at http://127.0.0.1:8470, pxd 0.1.0"),
        note("links", "ben over 5 ms away", "a cable helps most", ("ben: 7.10 ms",)),
        *more,
    )
    healthy = all(finding.level != "problem" for finding in found)
    return DoctorReport(
        node="anna", version="0.1.0", daemon=True, healthy=healthy, seconds=1.25, findings=found
    )


class FakeReplicatedState:
    """Remembers what it was asked to do; knows ben, and refuses what the real one would."""

    def __init__(self) -> None:
        self.view = view("anna")
        self.api_keys = ApiKeyTable()
        self.grace: float | None = None
        self.bans: list[Ban] = []
        self.announced: list[str] = []
        self.confirmations = Confirmations(
            confirmed=[NodeRef(id=PEERS["ben"], name="ben")],
            unconfirmed=[NodeRef(id=PEERS["carl"], name="carl")],
        )

    def announce(self, text: str) -> None:
        self.announced.append(text)

    async def rotate(self, grace: float | None) -> KeyRotation:
        grace = DEFAULT_GRACE_S if grace is None else grace  # carl is offline.
        if grace > MAX_GRACE_S:
            raise AccessError("bad_grace", "the grace period must be between 0 and 30 days")
        self.grace = grace
        return KeyRotation(generation=1, grace=grace, confirmations=self.confirmations)

    async def kick(self, wanted: str, *, revokes_keys: bool = False) -> KickResult:
        if wanted == "anna":
            raise AccessError("own_node", "a machine cannot kick itself; `pxd stop` makes it leave")
        node = resolve_fake(wanted)
        self.bans.append(Ban(node.id, 1, True, PEERS["anna"], node.name))
        rotation = await self.rotate(0.0)
        self.revokes_keys = revokes_keys
        return KickResult(
            node=node, banned=True, confirmations=self.confirmations, rotation=rotation
        )

    async def unban(self, wanted: str) -> KickResult:
        node = resolve_fake(wanted)
        self.bans.clear()
        return KickResult(node=node, banned=False, confirmations=self.confirmations)

    async def change_api_keys(self, *keys: ApiKey) -> Confirmations:
        await trio.lowlevel.checkpoint()
        self.api_keys = self.api_keys.merge(keys)
        return self.confirmations

    async def change_model_settings(
        self, change: Callable[[SettingsTable], SettingsTable]
    ) -> Confirmations:
        await trio.lowlevel.checkpoint()
        self.view.model_settings = change(self.view.model_settings)
        return self.confirmations

    def banned(self) -> list[Ban]:
        return self.bans


class FakeDrains:
    """Knows ben, who does not answer while `unreachable` is set."""

    def __init__(self) -> None:
        self.drained = False
        self.unreachable = False
        self.cost = DrainCost(node=NodeRef(id=PEERS["ben"], name="ben"), models=[])

    async def estimate_cost(self, wanted: str | None, *, force: bool) -> DrainCost:
        await trio.lowlevel.checkpoint()
        if wanted not in ("ben", None):
            raise NodeCallError("unknown_node", f"there is no such machine: {wanted!r}")
        return replace(self.cost, blocked_by=[]) if force else self.cost

    async def set(self, wanted: str | None, request: Drain) -> DrainResult:
        await trio.lowlevel.checkpoint()
        self.asked, drained = (wanted, request), request.drained
        if wanted not in ("ben", PEERS["ben"], None):
            raise NodeCallError("unknown_node", f"there is no such machine: {wanted!r}")
        if self.unreachable:
            raise NodeCallError("unreachable", "ben (dead) refused: no answer")
        before, self.drained = self.drained, drained
        node = NodeRef(id=PEERS["ben"], name="ben")
        until = request.seconds and time.time() + request.seconds
        return DrainResult(
            node=node, drained=drained, changed=before != drained, forced=request.force, until=until
        )


class FakeChoices:
    """Serves what it is told, but for `nonsense`."""

    def __init__(self, settings: SettingsManager) -> None:
        self._settings = settings
        self.choice = ModelChoice(("demo",))
        self.asked: list[tuple[str, bool]] = []

    async def pin(
        self,
        name: str,
        *,
        only: bool = False,
        trust_code: bool | None = None,
        hub_only: bool = False,
    ) -> ModelChoiceResult:
        await trio.lowlevel.checkpoint()
        self.asked.append((name, hub_only))
        if name.endswith("nonsense"):
            raise ChoiceError("bad_model", "nonsense cannot be served: no such model")
        choice = pin_model(self.choice, name, only=only)
        return self._chosen(name, choice)

    async def stop(self, name: str) -> ModelChoiceResult:
        await trio.lowlevel.checkpoint()
        return self._chosen(name, unpin_model(self.choice, name))

    def list_pins(self, name: str) -> list[str]:
        return [pin for pin in self.choice.names if pin == name]

    def _chosen(self, name: str, choice: ModelChoice) -> ModelChoiceResult:
        changed, self.choice = choice != self.choice, choice
        names, outgoing = list(choice.names), list(choice.outgoing)
        options = self._settings.table.for_model(name).options
        return ModelChoiceResult(name, names, outgoing, changed, options=options, load=name)


class FakePulls:
    """Has everything at once, but for `nonsense`."""

    removed: frozenset[str] = frozenset()

    def __init__(self, cluster: Any) -> None:
        self.loads = SharedLoads(cluster, None)
        self.names: list[str] = []
        self.asked: list[tuple[str, bool]] = []
        self.until_complete = trio.lowlevel.checkpoint
        self.pulls = self.unpulled = self

    async def use(self, name: str) -> bool:
        return False

    async def find_name(self, name: str) -> None:
        """Ollama has no models here."""

    async def list_all(self, only: str = "") -> list:
        return []

    def cancel_lookups(self, command: str, name: str) -> bool:
        return False

    async def pull(
        self, name: str, wanted: str = "", *, hub_only: bool = False, **_: object
    ) -> PulledModelView:
        await trio.lowlevel.checkpoint()
        self.asked.append((name, hub_only))
        name = wanted or name
        if name.endswith("nonsense"):
            raise ChoiceError("bad_model", "nonsense is not available: no such model")
        self.names.append(name)
        return PulledModelView(name=name, state="fetching")

    async def wait_until_pulled(self, name: str) -> None:
        await self.until_complete()


class FakeRemover:
    """Removes everything but `needed`."""

    def __init__(self) -> None:
        self.names: list[str] = []

    async def remove(self, name: str) -> RemovedModel:
        await trio.lowlevel.checkpoint()
        if name == "needed":
            raise ChoiceError("in_use", "needed is pinned")
        if name == "smollm2":
            raise ChoiceError("partial_name", "did you mean smollm2:135m?")
        self.names.append(name)
        copy = RemovedCopy(node=PEERS["ben"], name="ben", freed=3 << 30, left=["/hub/cache"])
        return RemovedModel(model=name, copies=[copy])


class FakeModelFiles:
    """In place of a `ModelManager`: all models have one small configuration."""

    @property
    def store(self) -> "FakeModelFiles":
        return self

    specs = store

    def tool_support(self, name: str) -> ToolSupport:
        return ToolSupport(summary="generic syntax")

    async def config(self, name: str) -> ModelConfig:
        await trio.lowlevel.checkpoint()
        return ModelConfig({"max_position_embeddings": 2048}, {"temperature": 0.6, "top_k": 20})

    async def check_fit(self, name: str, options: ModelOptions) -> tuple[str, str]:
        return "", ""

    async def check_options(self, name: str, options: ModelOptions) -> None:
        if options.context > ((await self.config(name)).context or 0):
            raise ModelError("its maximum is 2048 tokens")


def resolve_fake(wanted: str) -> NodeRef:
    if wanted != "ben":
        raise AccessError("unknown_node", f"there is no such machine: {wanted!r}")
    return NodeRef(id=PEERS["ben"], name="ben")


class FakeDaemon:
    def __init__(self, **settings: Any) -> None:
        self.settings = Settings(
            **{"data_dir": Path("/nonexistent/fake"), "name": "anna"} | settings
        )
        self.node_id = PEERS["anna"]
        self.sharing = Sharing(self.settings)
        self.replicated_state = self.member_access = FakeReplicatedState()
        self.api_keys = ApiKeys(view("anna"), self.replicated_state)
        alone = view("anna")
        network = self.network = MemoryHub().network("anna")
        self.requests = RunningRequests(network, alone, list)
        self.usage = ClusterUsage(network, alone, self.replicated_state, self.settings.files.usage)
        self.responses = ResponseExchange(network, alone)
        self.step_logs = StepLogs(network, alone, StepLog())
        self.drains = FakeDrains()
        self.model_settings = SettingsManager(
            self.replicated_state.view, self.replicated_state, FakeModelFiles()
        )
        self.served_models = FakeChoices(self.model_settings)
        self.models = FakePulls(self.replicated_state.view)
        self.remover = FakeRemover()
        self.variants = Variants(self.replicated_state.view, self.replicated_state, self.models)
        self.operations = self
        self.changes: tuple[Event, ...] = ()
        self.events = SimpleNamespace(current=lambda: (*self.cluster.events, *self.changes))
        self.control_token = TOKEN
        self.ingress = FakeIngress()
        self.loader = FakeLoader()
        self.cluster = serving_status()
        self.examined = report()
        self.other_programs_models: list[LocalModelView] = []
        self.plans: Planning | None = None
        self.other_plans: dict[str, Planning] = {}
        self.start_command = "pxd start"
        self.stopped = threading.Event()
        self.ends_when_stopped = True
        self.at_once = False
        self.invitation: InvitationStatus | None = None
        self.joined: Ticket | None = None
        self.clients = ActiveRequests(ChangeSignal())
        self.shutdown = trio.Event()

    def status(self) -> ClusterStatus:
        table = self.model_settings.table
        return replace(
            self.cluster,
            pinned=self.served_models.choice.names,
            variants={name: variant.model for name, variant in table.variants.items()},
            private=sorted(table.private_names),
        )

    async def status_with_speeds(self) -> ClusterStatus:
        await trio.lowlevel.checkpoint()
        return self.status()

    async def metrics(self) -> bytes:
        await trio.lowlevel.checkpoint()
        return self.render_metrics()

    def render_metrics(self) -> bytes:
        return b""

    async def doctor(self) -> DoctorReport:
        await trio.lowlevel.checkpoint()
        return self.examined

    async def forecast_contexts(self, models: Sequence[StoredModel]) -> dict[str, int]:
        return {model.name: model.max_context for model in models}

    async def planning(self, model: str) -> Planning | None:
        return self.other_plans.get(model, self.plans)

    def ticket(self) -> str:
        return TICKET

    async def started(self) -> StartupInfo:
        await trio.lowlevel.checkpoint()
        return StartupInfo("http://127.0.0.1:8470", ("demo",), "qwen3:8b")

    async def local_models(self) -> list[LocalModelView]:
        await trio.lowlevel.checkpoint()
        return self.other_programs_models

    async def search_models(self, words: str, limit: int) -> SearchResult:
        await trio.lowlevel.checkpoint()
        fitting = FoundModel(name=words, size=1 << 30, runs="yes", missing=0, context=8192)
        too_large = FoundModel(name="acme/huge", size=1 << 40, runs="yes", missing=1 << 39)
        return SearchResult([fitting, too_large])

    async def recommendations(self) -> list[Recommendation]:
        await trio.lowlevel.checkpoint()
        return [
            Recommendation(
                "qwen3:8b",
                "mlx-community/Qwen3-8B-4bit",
                "reasoning",
                5 << 30,
                7 << 30,
                12.34,
                0,
                context=40_960,
                prompt_tokens_per_s=1234.5,
                quantization="MLX 4-bit",
            ),
            Recommendation(
                "gpt-oss:120b", "openai/gpt-oss-120b", "code", 61 << 30, 81 << 30, 0.0, 60 << 30
            ),
        ]

    def invite(self) -> InvitationStatus:
        self.invitation = InvitationStatus("482190371", "open", 600.0)
        return self.invitation

    def invited(self) -> InvitationStatus | None:
        return self.invitation

    async def join(self, ticket: Ticket) -> None:
        await trio.lowlevel.checkpoint()
        self.joined = ticket

    def stop(self, *, now: bool = False) -> float:
        self.at_once = now
        self.stopped.set()
        if self.ends_when_stopped:
            self.shutdown.set()
        return 0.0 if now else 20.0


class LiveServer:
    """The API over a real socket, in a thread of its own; see `live_server`."""

    def __init__(self, daemon: FakeDaemon, grace: float) -> None:
        self.daemon = daemon
        self.url = ""
        self.host = ""
        self.port = 0
        self._grace = grace
        self._token: trio.lowlevel.TrioToken | None = None
        self._up = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=[self._main], daemon=True)

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as background, trio.open_nursery() as nursery:
            await background.start(self.daemon.network.run)
            self.app = create_app(self.daemon, page_routes)
            self.url = await nursery.start(self._serve, self.app, background)
            self.host, _, port = self.url.removeprefix("http://").rpartition(":")
            self.port = int(port)
            await self.daemon.sharing.restore()
            self._up.set()

    async def _serve(self, app, background: trio.Nursery, *, task_status) -> None:
        await serve(
            app,
            "127.0.0.1",
            0,
            shutdown=self.daemon.shutdown,
            grace=self._grace,
            network=self.daemon.sharing.listener,
            task_status=task_status,
        )
        background.cancel_scope.cancel()

    def set(self, event: trio.Event) -> None:
        self.call(event.set)

    def call(self, function: Callable[[], None]) -> None:
        """In the server's thread, soon."""
        assert self._token is not None
        self._token.run_sync_soon(function)

    def join(self) -> None:
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive(), "the server did not end"

    def __enter__(self) -> "LiveServer":
        self._thread.start()
        assert self._up.wait(DEADLINE_S), "the server did not start"
        return self

    def __exit__(self, *exc_info: object) -> None:
        with suppress(trio.RunFinishedError):
            self.set(self.daemon.shutdown)
        self.join()


@contextmanager
def live_server(daemon: FakeDaemon | None = None, grace: float = 0.0) -> Iterator[LiveServer]:
    with LiveServer(daemon or FakeDaemon(), grace) as server:
        yield server

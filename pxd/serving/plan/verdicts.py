"""Finds out which nodes can run a model, and where all of them can cut it.

Nodes whose records name the same `software` give the same answer, so the leader asks one of each
kind. In a cluster of one kind it asks nobody.
"""

import math
from typing import Annotated

import msgspec
import trio

from pxd.cluster.executor_kinds import KINDS
from pxd.cluster.plans import MAX_VERDICTS, TEXT_ONLY, ModelPlan, Verdict
from pxd.control.inputs import inputs_of, nodes_by_software, refusals
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.ready_executors import DESCRIBE_TIMEOUT_S
from pxd.models.errors import ModelError
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.planning.capacity import max_copies
from pxd.planning.model import ModelCost, with_larger_sizes
from pxd.serving.cluster import Cluster
from pxd.serving.models.source import ModelSource
from pxd.wire import Count, ModelOptions, Name, Reason

GOSSIP_S = 10.0
"""How long a node that is asked waits to hear of the model from the others' records."""
ASK_TIMEOUT_S = 2 * DESCRIBE_TIMEOUT_S + GOSSIP_S
"""A node may describe the model with two executors."""
RETRY_S = 30.0
OTHER_CUTS = "its executor cannot cut the model where those of the other nodes do"

_Digest = Annotated[str, msgspec.Meta(max_length=128)]


class Examined(msgspec.Struct, frozen=True, kw_only=True):
    """A model as one executor sees it. `hint` says why its layers cannot be split freely."""

    fingerprint: _Digest
    revision: _Digest
    files_digest: _Digest
    context: Count
    cost: ModelCost
    """Without a vision encoder."""
    with_vision: ModelCost | None = None
    why_no_images: Reason = TEXT_ONLY
    """Why there is no cost `with_vision`."""
    text_only: bool = True
    """Whether `ModelVariant.vision` makes no difference."""
    hint: Reason = ""
    verdicts: Annotated[tuple[Verdict, ...], msgspec.Meta(max_length=MAX_VERDICTS)] = ()

    def plan(self, name: str, options: ModelOptions, why_no_images: str) -> ModelPlan:
        """A plan without pipelines, which has the vision encoder unless there is a reason."""
        vision = self.text_only or not why_no_images
        return ModelPlan(
            name=name,
            fingerprint=self.fingerprint,
            revision=self.revision,
            files_digest=self.files_digest,
            layers=self.cost.layers,
            context=self.context,
            options=options,
            variant=msgspec.structs.replace(options.variant(self.context), vision=vision),
            verdicts=self.verdicts,
            why_no_images=why_no_images,
            other_cost=self.with_vision if why_no_images else self.cost,
        )

    def verdict(self, software: str) -> Verdict:
        return Verdict(software, why_no_images="" if self.text_only else self.why_no_images)


class Question(msgspec.Struct, frozen=True):
    """`held`: the asker knows of a node that offers the model's files."""

    model: Name
    held: bool
    options: ModelOptions = ModelOptions()


Answer = Examined | Reason
"""The model, or why the executor refuses it."""

EXAMINE: Method[Question, Answer] = Method("model.examine", Question, Answer, limit=4096)  # type: ignore[arg-type]


class _Heard(msgspec.Struct, frozen=True):
    """An answer. If none came, the reason stands in for it until `retry_at`, or until other nodes
    than `asked` could answer or have the files."""

    answer: Answer
    retry_at: float = math.inf
    asked: tuple[list[str], list[str]] | None = None


class Examiner:
    """Answers the leader's questions and, on the leader, asks them and remembers the answers."""

    def __init__(self, network: Network, cluster: Cluster, models: ModelSource) -> None:
        self._network, self._cluster, self._models = network, cluster, models
        self._heard: dict[str, dict[str, _Heard]] = {}
        """By model and software."""
        self._files: dict[str, str] = {}
        """The digest of the files that the answers are about."""
        self._options: dict[str, ModelOptions] = {}
        """The options that they are about."""
        network.serve(EXAMINE, self._serve)

    def keep(self, options: dict[str, ModelOptions]) -> None:
        """Ask about these models with these options from now on, and forget all other answers."""
        names = [name for name in options if options[name] == self._options.get(name)]
        self._options = options
        self._heard = {name: self._heard[name] for name in names if name in self._heard}
        self._files = {name: self._files[name] for name in names if name in self._files}

    async def describe(self, name: str) -> Examined:
        """Describe a model with this node's executor or, if that refuses it, with another node's.

        Raises `ExecutorError` if all refuse it, and what `ModelSource.describe` raises.
        """
        heard, own = self._heard.setdefault(name, {}), self._cluster.record.software
        if own not in heard or isinstance(heard[own].answer, Examined):
            heard[own] = _Heard(await self._examine(name, self._options[name]))
        others = [kind for kind in nodes_by_software(self._cluster.members) if kind != own]
        for software in (own, *others):
            before = heard.get(software)
            # The files may have been replaced since the last answer.
            if software != own and before and isinstance(before.answer, Examined):
                del heard[software]
            await self._ask(name, software)
            if isinstance(answer := heard[software].answer, Examined):
                if self._files.setdefault(name, answer.files_digest) != answer.files_digest:
                    self._files[name] = answer.files_digest
                    self._heard[name] = {software: heard[software]}
                return msgspec.structs.replace(answer, verdicts=(answer.verdict(software),))
        del self._heard[name]
        verdicts = [Verdict(kind, str(heard[kind].answer)) for kind in (own, *others)]
        if len({each.refusal for each in verdicts}) == 1:
            raise ExecutorError(verdicts[0].refusal)
        raise ExecutorError("; ".join(refusals(verdicts, self._cluster.members)))

    def unasked(self, name: str, known: Examined) -> list[str]:
        """The kinds of software of the present nodes that have yet to say if they run a model."""
        self._files.setdefault(name, known.files_digest)
        able = {each.software for each in known.verdicts if not each.refusal}
        present = nodes_by_software(self._cluster.members)
        return [kind for kind in present if kind not in able and self._is_due(name, kind)]

    async def ask(self, name: str, kinds: list[str]) -> None:
        """Ask a node with each of these kinds of software about a model."""
        async with trio.open_nursery() as nursery:
            for software in kinds:
                nursery.start_soon(self._ask, name, software)

    def agreed(self, name: str, known: Examined, current: ModelPlan | None) -> Examined:
        """Add the answers so far to `known`, and keep only the cuts that all who run the model
        allow. `current` is the model in the plan in force, whose cuts stay."""
        members, cost, seeing = self._cluster.members, known.cost, known.with_vision
        kinds = {member.record.software for member in members.values()}
        verdicts = {each.software: each for each in known.verdicts if not each.refusal}
        if verdicts and kinds.isdisjoint(verdicts):
            # All nodes that have answered were updated since.
            cost = msgspec.structs.replace(cost, refusals=())
            seeing = seeing and msgspec.structs.replace(seeing, refusals=())
        lines = current.pipelines if current and current.fingerprint == known.fingerprint else ()
        stages = [stage for line in lines for stage in line.stages]
        in_use = {cut for stage in stages for cut in (stage.start, stage.end)} - {0, cost.layers}
        for software, heard in sorted(self._heard.get(name, {}).items()):
            if software in verdicts or software not in kinds:
                continue
            if not isinstance(heard.answer, Examined):
                verdicts[software] = Verdict(software, heard.answer)
                continue
            narrowed = _with_common_cuts(cost, heard.answer.cost)
            alike = {id: m for id, m in members.items() if m.record.software == software}
            inputs = inputs_of(name, narrowed, alike)
            # Giving up all cuts is worth it only for a node that holds the whole model.
            whole = any(max_copies([each], narrowed, inputs.settings) for each in inputs.offers)
            helps = narrowed.splits or not cost.splits or whole
            if helps and in_use <= {*narrowed.splits}:
                cost, verdicts[software] = narrowed, heard.answer.verdict(software)
                if own := heard.answer.with_vision:
                    seeing = _with_common_cuts(seeing, own) if seeing else own
            else:
                verdicts[software] = Verdict(software, heard.answer.hint or OTHER_CUTS)
        ranked = sorted(verdicts.values(), key=lambda each: (each.software not in kinds, each))
        found = tuple(ranked[:MAX_VERDICTS]) if known.verdicts else ()
        why = "" if seeing else known.why_no_images
        return msgspec.structs.replace(
            known, cost=cost, with_vision=seeing, why_no_images=why, verdicts=found
        )

    def _is_due(self, name: str, software: str) -> bool:
        heard = self._heard.get(name, {}).get(software)
        if heard is None or heard.asked is None:
            return heard is None
        return trio.current_time() >= heard.retry_at or heard.asked != self._asked(name, software)

    def _asked(self, name: str, software: str) -> tuple[list[str], list[str]]:
        records = nodes_by_software(self._cluster.members).get(software, [])
        alive = [each.id for each in records if self._cluster.members[each.id].state == "alive"]
        return alive, self._models.holders(name)

    async def _ask(self, name: str, software: str) -> None:
        if not self._is_due(name, software):
            return
        heard, asked = self._heard.setdefault(name, {}), self._asked(name, software)
        problem = "it does not respond"
        for node in asked[0]:
            try:
                heard[software] = _Heard(await self._answer_of(node, name))
            except (NetworkError, ModelError, ExecutorDied, OSError) as error:
                problem = str(error)
            else:
                return
        reason = f"it could not examine the model: {problem}"[:2000]
        heard[software] = _Heard(reason, trio.current_time() + RETRY_S, asked)

    async def _answer_of(self, node: str, name: str) -> Answer:
        options = self._options[name]
        if node == self._cluster.me:
            return await self._examine(name, options)
        question, failure = Question(name, self._is_held(name), options), NetworkError("it is gone")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wait_gone, node, nursery.cancel_scope)
            try:
                return await self._network.call(node, EXAMINE, question, timeout=ASK_TIMEOUT_S)
            except NetworkError as error:
                failure = error
            finally:
                nursery.cancel_scope.cancel()
        raise failure

    async def _wait_gone(self, node: str, scope: trio.CancelScope) -> None:
        """A frozen node would hold up all plans until the call times out."""
        while (member := self._cluster.members.get(node)) and member.live:
            await self._cluster.changed.event.wait()
        scope.cancel()

    def _is_held(self, name: str) -> bool:
        records = (member.record for member in self._cluster.members.values())
        return any(record.offers(name) for record in records)

    async def _serve(self, _peer: str, question: Question) -> Answer:
        name, cluster = question.model, self._cluster

        def is_wanted() -> bool:
            return name in cluster.choice.names or cluster.is_on_demand(name)

        with trio.move_on_after(GOSSIP_S):
            while not is_wanted() or (question.held and not self._is_held(name)):
                await cluster.changed.event.wait()
        if not is_wanted():
            raise CallFailed("unknown-model", "it has not heard that the model is to be served")
        try:
            return await self._examine(name, question.options)
        except (ModelError, ExecutorDied, OSError) as error:
            raise CallFailed("not-examined", str(error)) from error

    async def _examine(self, name: str, options: ModelOptions) -> Answer:
        try:
            description = await self._models.describe(name)
            variant = options.variant(description.context)
            cost = await self._models.cost(name, variant)
            seeing = await self._models.cost_with_vision(name, variant)
        except ExecutorError as error:
            return str(error)[:2000] or "its executor refuses the model"
        return Examined(
            fingerprint=description.fingerprint,
            revision=self._models.revision(name),
            files_digest=self._models.files_digest(name),
            context=description.context,
            cost=cost,
            with_vision=seeing.cost,
            why_no_images=seeing.why_no_images,
            text_only=seeing.text_only,
            hint=description.unsupported,
        )


def _with_common_cuts(cost: ModelCost, other: ModelCost) -> ModelCost:
    """Executors that send different values across a cut have none in common."""
    alike = (cost.layers, cost.hidden_size) == (other.layers, other.hidden_size)
    common = {*cost.splits} & {*other.splits} if alike else set()
    if cost.layers == other.layers:
        cost = with_larger_sizes(cost, other)
    separable = cost.separable_experts and other.separable_experts
    refused = {each.executor: each for each in (*other.refusals, *cost.refusals)}
    shardings = dict((*other.shardings, *cost.shardings))
    return msgspec.structs.replace(
        cost,
        shardings=tuple((kind, shardings[kind]) for kind in ("", *KINDS) if kind in shardings),
        splits=tuple(sorted(common)),
        separable_experts=separable,
        refusals=tuple(sorted(refused[kind] for kind in refused.keys() & KINDS)),
    )

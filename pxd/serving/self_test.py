"""Tests every new pipeline with a few prompts before it serves clients.

It asks the model how plain sentences end. A sound model ranks the right token among the likeliest.
With damaged weights, or with the wrong configuration or tokenizer, that token can rank anywhere.
The requests are ordinary ones, so they also test all stages and the links between them.
"""

import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from pxd.chat.probes import ProbePrompts
from pxd.cluster.plans import PipelinePlan
from pxd.models.errors import CodeRefused, ModelError
from pxd.p2p.network import NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.data_plane import DataPlane
from pxd.serving.models.tokenizers import Tokenizers
from pxd.serving.pipeline.submission import Submission
from pxd.serving.requests.attempt import RequestAttempt
from pxd.wire import SamplingParams

log = logging.getLogger("pxd.serving.selftest")

AGAIN_S = 10.0
TIMEOUT_S = 300.0
LIKELIEST = 10
MIN_RIGHT = 0.75

LIKE_NOISE = (
    "its answers look like noise: it does not know how plain sentences end. The weights may be "
    "damaged, or not fit the configuration or the tokenizer"
)

TOO_SURE = (
    "it is far too sure how sentences go on. The weights behind its last layer may be damaged"
)
SURE = 12.0
"""How much likelier the first of `LIKELIEST` tokens may be than the last where they are closest, as
a logarithm. None of six honest models came above 4.3."""

Tokens = tuple[int, ...]
Likeliest = tuple[tuple[int, float], ...]
"""The likeliest tokens with their log probabilities, the likeliest first."""
Ask = Callable[[Sequence[Tokens]], Awaitable[list[Likeliest]]]


async def find_warning(likeliest: Ask, probes: ProbePrompts) -> str:
    """Say what looks wrong with a model; empty if nothing does. `likeliest` returns the likeliest
    tokens after each prompt."""
    if not probes.sentences and not probes.answers:
        return ""  # An encoder writes nothing. Its executor has tried it when it loaded.
    for group in (probes.sentences, probes.answers):
        found = await likeliest([probe.before for probe in group])
        right = sum(probe.token in dict(top) for probe, top in zip(group, found, strict=True))
        if right >= MIN_RIGHT * len(group):
            # Models that only know chats may be as sure of their few answers.
            sure = group is probes.sentences and min(top[0][1] - top[-1][1] for top in found) > SURE
            return TOO_SURE if sure else ""
    return LIKE_NOISE


class SelfTest:
    """Tests the pipelines that begin at this node."""

    def __init__(self, cluster: Cluster, plane: DataPlane, tokenizers: Tokenizers) -> None:
        self._cluster = cluster
        self._heads, self._stages, self._tokenizers = plane.heads, plane.stages, tokenizers
        self._dispatch = plane.ingress.dispatch
        self._known: set[str] = set()
        plane.stages.requires_self_test = True

    async def run(self) -> None:
        """Test each pipeline once all its stages are loaded, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                event = self._cluster.changed.event
                there = self._heads.reports().keys()
                for pipeline in there - self._known:
                    nursery.start_soon(self._test, pipeline)
                self._known = set(there)
                await event.wait()

    async def _test(self, key: str) -> None:
        failures = 0
        while (head := self._heads.reports().get(key)) is not None:
            event = self._cluster.changed.event
            found = self._cluster.plan.pipeline(key) if self._cluster.plan else None
            if head.kv is None or found is None:
                await event.wait()
                continue
            model, pipeline = found
            try:
                tokenizer = await self._tokenizers.tokenizer(model.name)
                ask = partial(self._likeliest, model.name, pipeline)
                warning = await find_warning(ask, await tokenizer.probes())
            except CodeRefused as error:
                warning = f"this node could not test it: {error}"
            except (NetworkError, ModelError) as error:
                failures += 1
                # A first failure may only mean that a node was lost for a moment.
                if failures > 1:
                    log.error("pipeline %s cannot serve %s: %s", key, model.name, error)
                    reason = f"did not pass its test: {error}"
                    self._stages.publish_test(key, passed=False, warning=reason)
                    await trio.sleep(AGAIN_S)
                continue
            if warning:
                log.warning("%s is served, but %s", model.name, warning)
            self._stages.publish_test(key, passed=True, warning=warning)
            return

    async def _likeliest(
        self, model: str, pipeline: PipelinePlan, prompts: Sequence[Tokens]
    ) -> list[Likeliest]:
        """The likeliest tokens after each prompt. Raises `NetworkError` if there is no answer."""
        attempts = [
            self._dispatch.open(secrets.token_hex(8), model, pipeline, len(prompt) + 1)
            for prompt in prompts
        ]
        try:
            for attempt, prompt in zip(attempts, prompts, strict=True):
                attempt.stays = True
                submission = Submission(
                    pipeline=pipeline.id,
                    request=attempt.name,
                    tokens=prompt,
                    generated=0,
                    max_new=1,
                    sampling=SamplingParams(temperature=0.0, logprobs=LIKELIEST),
                    eos=(),
                    timeout=TIMEOUT_S,
                )
                await self._dispatch.submit(attempt, submission)
            return [await _answer(attempt) for attempt in attempts]
        finally:
            for attempt in attempts:
                self._dispatch.close(attempt, cancel=True)


async def _answer(attempt: RequestAttempt) -> Likeliest:
    while True:
        output = await attempt.get()
        if output.failure is not None:
            raise NetworkError(output.failure.message)
        if output.logprobs:
            return tuple(output.logprobs[0].top)

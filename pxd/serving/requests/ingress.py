"""Accepts the requests of this node's clients. `recovery` then streams their outputs."""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

import msgspec
import trio

from pxd.chat.detokenizer import Vocabulary
from pxd.chat.grammars import ToolConstraint
from pxd.chat.image_cache import ImagesRefused
from pxd.chat.tokenizer import MAX_TOKENS, OptionRefused, PromptTooLong
from pxd.chat.tokenizer_process import EncodedPrompt, TokenizerProcess, TokenizerStopped
from pxd.cluster.causes import Cause
from pxd.cluster.plans import ModelPlan, Plan
from pxd.models.errors import ModelError
from pxd.p2p.network import Network
from pxd.serving.cluster import Cluster
from pxd.serving.context import context_limits, explain_context
from pxd.serving.metrics import Metrics
from pxd.serving.models.stored import stored_models
from pxd.serving.models.tokenizers import Tokenizers
from pxd.serving.requests.deadline import RequestContext
from pxd.serving.requests.dispatch import Dispatch
from pxd.serving.requests.embedding import check_embedding, check_task, encode_embedded, task_asked
from pxd.serving.requests.find_model import find_model
from pxd.serving.requests.generation import (
    NO_KEY,
    ContextExceeded,
    Generation,
    GenerationFailed,
    InvalidRequest,
    Message,
    NotReady,
    Prompt,
    Tenant,
    TextPair,
    as_chat,
)
from pxd.serving.requests.model_loader import ModelHold, ModelLoader
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.omitted_images import images_of, omit, omit_all
from pxd.serving.requests.output_validation import Validation
from pxd.serving.requests.recovery import PreparedRequest, RequestStream
from pxd.serving.requests.sampling_defaults import (
    sampling_params,
    with_defaults,
    with_reasoning_budget,
    with_settings,
)
from pxd.serving.requests.truncated_chat import encode_newest
from pxd.serving.requests.unresponsive_nodes import Failover
from pxd.serving.vision_support import cannot_see, why_no_images
from pxd.settings import Settings
from pxd.views.causes import explain
from pxd.wire import (
    MAX_PROMPT_LOGPROBS,
    MAX_TIMEOUT_S,
    Generate,
    Score,
    Task,
)

log = logging.getLogger("pxd.serving.ingress")

ResultT = TypeVar("ResultT")


class ChatIngress:
    """Accepts the requests of this node's clients.

    `generate` either raises a `RequestError`, or returns a stream that a head has accepted. A
    prompt is truncated only on request, and a constraint is either enforced or rejected.
    """

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        tokenizers: Tokenizers,
        nursery: trio.Nursery,
        metrics: Metrics,
        settings: Settings,
    ) -> None:
        self.tokenizers = tokenizers
        self.cluster = cluster
        self.dispatch = Dispatch(network, cluster, nursery, metrics)
        self.loader = ModelLoader(cluster, settings)
        self._nursery = nursery

    async def run(self) -> None:
        """Move requests away from nodes that do not respond, until cancelled."""
        self._nursery.start_soon(self.dispatch.lost_answers.run)
        self._nursery.start_soon(self.loader.run)
        await Failover(self.dispatch).run()

    def apply(self, plan: Plan) -> None:
        """Apply a new plan, and prepare its models' tokenizers before the first request."""
        self.dispatch.apply(plan)
        for model in plan.models:
            if model.spec.is_known:
                self._nursery.start_soon(self._prepare, model.name)

    async def _prepare(self, name: str) -> None:
        try:
            await self.tokenizers.tokenizer(name)
        except ModelError as error:
            log.warning("this node cannot take requests for %s: %s", name, error)

    async def generate(
        self,
        model: str | None,
        prompt: Prompt,
        generation: Generation,
        client: str = "",
        session: str = "",
        tenant: Tenant = NO_KEY,
        notice: WaitNotice | None = None,
    ) -> RequestStream:
        """Tokenise and route a prompt. Model None means the default model.

        `client` is a name of at most 32 characters, and clients take turns. Requests of one
        `session` go to the same pipeline if that makes sense. `notice` says why the request waits,
        whenever it does. Raises `UnknownModel`, `InvalidRequest`, `NotReady`, `Overloaded`,
        `CannotLoad`, `DeadlineExceeded`.
        """
        request = RequestContext(
            generation, client, MAX_TIMEOUT_S, session, tenant, notice or WaitNotice()
        )
        hold = self.loader.hold(await self.loader.find(model, deadline=request.own_deadline))
        try:
            with trio.move_on_at(request.deadline):
                planned = await self._planned(hold, request.notice, request.own_deadline)
                return await self._begin(planned, hold, prompt, generation, request)
            raise request.exceeded(request.notice.text or "no pipeline accepted it")
        except BaseException:
            hold.release()
            raise

    async def _planned(self, hold: ModelHold, notice: WaitNotice, deadline: float) -> ModelPlan:
        await self.loader.wait(hold, 0, notice.set, deadline)
        model = self.cluster.planned(hold.model)
        assert model is not None, "it serves"
        return model

    async def count(
        self, model: str | None, prompt: Prompt, generation: Generation, tenant: Tenant = NO_KEY
    ) -> int:
        """Return how many tokens a prompt has, even if they are too many. Raises the same."""
        hold = self.loader.hold(await self.loader.find(model))
        try:
            planned = await self._planned(hold, WaitNotice(), math.inf)
        finally:
            hold.release()
        chat = await self._tokenizer(planned)
        settings = self.cluster.model_settings.of(planned.name)
        prompt, generation = with_settings(prompt, generation, settings)
        if (text := _text_of(self._visible(planned, prompt))) is None:
            return len(_ids_of(prompt))
        with _prompt_errors(_field(prompt, generation), MAX_TOKENS):
            options, tools = generation.template_options, generation.tools
            return await _omitting_refused(
                lambda rest: chat.count(rest, options, tools, tenant=tenant.id), text
            )

    def image_refusal(self, asked: str | None, *, may_load: bool) -> str:
        """Say that a model, loaded or on disk, cannot see images, and why; empty if it can, or if
        that is not known yet. Raises `UnknownModel`."""
        try:
            name = find_model(self.cluster, asked, may_load=may_load)
        except NotReady:
            return ""
        if (planned := self.cluster.planned(name)) and planned.spec.is_known:
            return self._image_refusal(planned)
        if self.cluster.model_settings.of(name).options.vision == "off":
            return cannot_see(name, explain(Cause("vision-off"), name, self.cluster.members))
        for model in stored_models(self.cluster.live_records()):
            if model.name == name and model.capabilities and "vision" not in model.capabilities:
                return f"{name} cannot see images"
        return ""

    def _image_refusal(self, model: ModelPlan) -> str:
        why = why_no_images(model, self.cluster.members)
        return why and cannot_see(model.name, why)

    def _visible(self, model: ModelPlan, prompt: Prompt) -> Prompt:
        """See `omit_all`. Some models turn out not to see only when they are loaded."""
        if images_of(messages := as_chat(prompt)) and (refusal := self._image_refusal(model)):
            return omit_all(messages, refusal)
        return prompt

    async def _begin(
        self,
        planned: ModelPlan,
        hold: ModelHold,
        prompt: Prompt,
        generation: Generation,
        request: RequestContext,
    ) -> RequestStream:
        chat = await self._tokenizer(planned)
        settings = self.cluster.model_settings.of(planned.name)
        if generation.raw_for_base_model and not chat.vocabulary.has_chat_template:
            prompt = messages[-1].content if (messages := as_chat(prompt)) else prompt
        prompt, generation = with_settings(prompt, generation, settings)
        check_task(planned.name, chat.vocabulary.embedding.task, task_asked(prompt, generation))
        prompt = self._visible(planned, prompt)
        is_chat = bool(as_chat(prompt))
        vocabulary = chat.vocabulary if is_chat else chat.vocabulary.without_chat()
        if is_chat and generation.constraint is None:
            vocabulary = vocabulary.with_think_tags()
        if generation.suffix:
            vocabulary = _for_infill(planned.name, vocabulary)
        generation = with_defaults(generation, vocabulary.defaults)
        generation = with_reasoning_budget(generation, settings, vocabulary)
        _check_tokens(planned.name, vocabulary, "stop_token_ids", generation.stop_token_ids)
        biased = [token for token, _ in generation.sampling.logit_bias]
        _check_tokens(planned.name, vocabulary, "logit_bias", biased)
        if generation.embeds:
            check_embedding(planned.name, vocabulary.embedding, generation)
        context = context_limits(planned, self.cluster.members).advertised or planned.max_context
        tenant = request.tenant.id
        why = partial(explain_context, planned, self.cluster.plan, self.cluster.members)
        limit = vocabulary.embedding.max_tokens if generation.embeds else None
        with _prompt_errors(_field(prompt, generation), min(limit or context, context), why):
            encode = partial(_encode, chat, planned, generation, tenant)
            if generation.drops_oldest:
                encode = partial(encode_newest, encode, generation.max_tokens)
            encoded, task = await encode(prompt, context)
        tokens = encoded.tokens
        if generation.score_prompt and len(tokens) > MAX_PROMPT_LOGPROBS:
            raise InvalidRequest(
                f"echo: {MAX_PROMPT_LOGPROBS} tokens at most can have log probabilities, "
                f"not {len(tokens)}",
                param="echo",
            )
        grammar = await self._grammar(chat, generation, tokens, tenant, is_chat=is_chat)
        # Nothing can follow an output that completes its grammar. lm-eval asks for one token after
        # the prompt, and counts on its log probability.
        endless = generation.ignore_eos or (generation.score_prompt and generation.max_tokens == 1)
        ends = () if generation.embeds or (endless and not grammar) else vocabulary.eos
        eos = tuple(dict.fromkeys((*ends, *generation.stop_token_ids)))
        prepared = PreparedRequest(
            model=planned,
            vocabulary=vocabulary,
            tokens=tokens,
            text=prompt if isinstance(prompt, str) else None,
            images=encoded.images,
            files=encoded.files,
            generation=generation,
            sampling=sampling_params(generation, vocabulary, tokens, eos, grammar),
            task=task,
            eos=eos,
        )
        stream = RequestStream(self.dispatch, self.loader, hold, prepared, request)
        stream.may_reason = vocabulary.thinks(tokens) or bool(
            chat.vocabulary.markers and generation.template_options.get("enable_thinking", True)
        )
        if grammar:
            stream.check = Validation(chat, generation, tenant).check
        try:
            await stream.submit(first=True)
        except BaseException as error:
            # The metrics count refused requests, too.
            await stream.__aexit__(type(error), error, None)
            raise
        return stream

    async def _grammar(
        self,
        chat: TokenizerProcess,
        generation: Generation,
        prompt: list[int],
        tenant: str,
        *,
        is_chat: bool,
    ) -> bytes:
        """Raises `InvalidRequest` for a constraint that is wrong or cannot be enforced."""
        constraint, tools = generation.constraint, generation.tools
        calls = None
        is_restricted = any(tool.strict or not tool.is_allowed for tool in tools)
        if generation.must_call or (tools and constraint) or is_restricted:
            allowed = tuple(tool for tool in tools if tool.is_allowed)
            calls = ToolConstraint(allowed, generation.must_call, generation.one_call)
        elif constraint is None:
            return b""
        try:
            written = await chat.write_grammar(
                constraint, calls, prompt, is_chat=is_chat, tenant=tenant
            )
        except ModelError as error:
            field = "response_format" if constraint else "tools"
            raise InvalidRequest(f"{field}: {error}", param=field) from error
        # A step will wait as long for this grammar's matcher.
        await self.dispatch.throttle.spend(tenant, written.seconds)
        return written.grammar

    async def _tokenizer(self, model: ModelPlan) -> TokenizerProcess:
        try:
            return await self.tokenizers.tokenizer(model.name)
        except ModelError as error:
            raise NotReady(f"this node cannot take requests for {model.name}: {error}") from error


def _for_infill(model: str, vocabulary: Vocabulary) -> Vocabulary:
    """Raises `InvalidRequest` if the model cannot fill in the middle."""
    if not vocabulary.infill_eos:
        raise InvalidRequest(
            f"suffix: {model} does not support insert, as it has no tokens for fill-in-the-middle; "
            "choose a model with the capability `insert`, such as Qwen2.5-Coder",
            param="suffix",
            code="unsupported_parameter",
        )
    return msgspec.structs.replace(vocabulary, eos=vocabulary.infill_eos)


def _check_tokens(model: str, vocabulary: Vocabulary, field: str, tokens: Iterable[int]) -> None:
    """Raises `InvalidRequest` for token ids that the model's tokenizer does not have."""
    for token in tokens:
        if not vocabulary.knows(token):
            raise InvalidRequest(
                f"{field}: {model} has no token {token}", param=field, code="unknown_token"
            )


def _text_of(prompt: Prompt) -> tuple[Message, ...] | str | None:
    """The chat or the text that a prompt is; None for token ids."""
    return prompt if isinstance(prompt, str) else as_chat(prompt) or None


def _ids_of(prompt: Prompt) -> list[int]:
    return [part for part in prompt if isinstance(part, int)] if isinstance(prompt, tuple) else []


def _field(prompt: Prompt, generation: Generation) -> str:
    if isinstance(prompt, TextPair):
        return "documents"
    return "messages" if as_chat(prompt) else "input" if generation.embeds else "prompt"


async def _encode(
    chat: TokenizerProcess,
    model: ModelPlan,
    generation: Generation,
    tenant: str,
    prompt: Prompt,
    context: int,
) -> tuple[EncodedPrompt, Task]:
    """Return a prompt's tokens and task. Raises `PromptTooLong` if they exceed the `context`."""
    field, ids = _field(prompt, generation), _ids_of(prompt)
    task: Task = Generate()
    encoded = None
    # Only an encoder needs no position for output.
    max_tokens = context if chat.vocabulary.embedding.encoder else context - 1
    if generation.embeds:
        tokens, task = await encode_embedded(chat, prompt, generation, max_tokens, tenant)
    elif generation.suffix and isinstance(prompt, str):
        tokens = await chat.encode_infill(prompt, generation.suffix, max_tokens, tenant=tenant)
    elif (text := _text_of(prompt)) is not None:
        options, tools = generation.template_options, generation.tools
        encoded = await _omitting_refused(
            lambda rest: chat.encode(rest, options, max_tokens, tools, tenant=tenant), text
        )
        tokens = encoded.tokens
    elif len(ids) > max_tokens:
        raise PromptTooLong(len(ids))
    else:
        tokens = ids
    if ids:
        _check_tokens(model.name, chat.vocabulary, field, tokens)
    if not tokens:
        raise InvalidRequest(f"{field}: it is empty", param=field)
    task = Score(tuple(tokens[1:])) if generation.score_prompt else task
    return encoded or EncodedPrompt(tokens), task


async def _omitting_refused(
    encode: Callable[[tuple[Message, ...] | str], Awaitable[ResultT]],
    prompt: tuple[Message, ...] | str,
) -> ResultT:
    """Encode a prompt without the images that the tokenizer refuses; see `omit`."""
    while True:
        try:
            return await encode(prompt)
        except ImagesRefused as error:
            messages = as_chat(prompt)
            if (prompt := omit(messages, error.reasons)) == messages:
                raise


@contextmanager
def _prompt_errors(field: str, context: int, why: Callable[[], str] = str) -> Iterator[None]:
    """Convert the tokenizer's errors to those of a request. `why` explains the `context`."""
    try:
        yield
    except OptionRefused as error:
        raise InvalidRequest(str(error), param="chat_template_kwargs") from error
    except PromptTooLong as error:
        advice = why()
        if field in ("input", "documents"):
            advice += ' `"truncate": true` shortens it, as does `pxd set MODEL --truncate`.'
        raise ContextExceeded(error.tokens, context, advice.strip(), field) from error
    except TokenizerStopped as error:
        raise GenerationFailed(str(error)) from error
    except ModelError as error:
        raise InvalidRequest(str(error), param=field) from error

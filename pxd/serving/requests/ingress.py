"""Accepts the requests of this node's clients.

`ChatIngress.generate` takes a request through these steps:

1. Resolve the model's name, and wait until the model is loaded (`model_loader.py`).
2. Fill in the model's settings and defaults, and validate the parameters.
3. Apply the chat template and tokenize, in the model's tokenizer process.
4. Build the grammar for structured output or tool calls, if there is to be one.
5. Submit the `PreparedRequest`. From here on a `RequestStream` owns it (`recovery.py`).

These steps run once. A resubmission after a failure reuses the `PreparedRequest`.

A *head* is the scheduler of a pipeline, perhaps on another node. A *hold* keeps a model loaded for
one prompt. A *tenant* is the API key that the work is charged to. The `Vocabulary` holds what the
model's files say about its tokens and defaults.
"""

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import msgspec
import trio

from pxd.api_types.inference import ErrorCause
from pxd.bounds import MAX_TIMEOUT_S
from pxd.chat.conversation import has_unfinished_reasoning, is_continued
from pxd.chat.grammars import ToolConstraint
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import MAX_TOKENS
from pxd.chat.tokenization.tokenizer_process import (
    EncodedPrompt,
    TokenizerProcess,
    TokenizerStopped,
)
from pxd.cluster.causes import Cause
from pxd.cluster.plans import ModelPlan, Plan
from pxd.models.errors import ModelError
from pxd.p2p.network import Network
from pxd.request_options import MAX_PROMPT_LOGPROBS, Task
from pxd.scheduler.background import name_quota_holder
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.metrics import Metrics
from pxd.serving.model_manager.shared_loads import can_serve
from pxd.serving.model_manager.tokenizers import Tokenizers
from pxd.serving.model_state.context_causes import explain_too_long
from pxd.serving.model_state.usual_model import (
    find_cause_of_overflow,
    lacks_usual_images,
    usual_context,
)
from pxd.serving.model_state.vision_support import explain_no_images, format_no_images_error
from pxd.serving.request_label import RequestLabel
from pxd.serving.requests.deadline import RequestContext
from pxd.serving.requests.dispatch import Dispatch
from pxd.serving.requests.find_model import find_model
from pxd.serving.requests.generation import (
    NO_KEY,
    ContextExceeded,
    Generation,
    InvalidRequest,
    NotReady,
    Prompt,
    Tenant,
    as_chat,
)
from pxd.serving.requests.inputs.embedding import (
    check_embedding,
    check_task,
    get_requested_task,
)
from pxd.serving.requests.inputs.encode_prompt import (
    as_chat_or_text,
    as_token_ids,
    check_token_ids,
    encode_prompt,
    get_prompt_field,
    retry_without_refused_images,
    translate_tokenizer_errors,
)
from pxd.serving.requests.inputs.history import encode_after_history
from pxd.serving.requests.inputs.omitted_images import list_images, omit_all_images
from pxd.serving.requests.inputs.reasoning_effort import asks_for_reasoning
from pxd.serving.requests.inputs.sampling_defaults import (
    apply_file_defaults,
    apply_key_cap,
    apply_model_settings,
    apply_modelfile,
    apply_reasoning_budget,
    apply_variant,
    build_sampling_params,
    choose_settings,
)
from pxd.serving.requests.inputs.truncated_chat import encode_with_truncation
from pxd.serving.requests.model_hold import ModelHold
from pxd.serving.requests.model_loader import ModelLoader
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.outputs.output_validation import OutputValidator
from pxd.serving.requests.prepared_request import PreparedRequest
from pxd.serving.requests.recovery import RequestStream
from pxd.serving.requests.routing.unresponsive_nodes import Failover
from pxd.settings import Settings
from pxd.store.stored import stored_models
from pxd.views.causes import explain_cause

log = logging.getLogger(__name__)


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
        self.loader = ModelLoader(cluster, settings, tokenizers.expect)
        self._nursery = nursery

    async def run(self) -> None:
        """Run the background tasks, such as failover from silent nodes, until cancelled."""
        self._nursery.start_soon(self.dispatch.lost_answers.run)
        self._nursery.start_soon(self.loader.run)
        await Failover(self.dispatch).run()

    def apply(self, plan: Plan) -> None:
        """Apply a new plan, and prepare its models' tokenizers before the first request."""
        self.dispatch.apply(plan)
        for model in plan.models:
            if model.spec.is_known:
                self._nursery.start_soon(self._load_tokenizer, model.name)

    async def _load_tokenizer(self, name: str) -> None:
        try:
            await self.tokenizers.tokenizer(name)
        except ModelError as error:
            log.warning("this machine cannot take requests for %s: %s", name, error)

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
    ) -> RequestStream:
        """Tokenize a prompt, submit it to a pipeline, and return the stream of its output.

        Args:
            model: The name that the client uses; None for the default model.
            client: A name of at most 32 characters. The scheduler lets clients take turns.
            session: Requests of one session prefer the same pipeline.
            notice: Is set to the reason whenever the request has to wait.

        Raises:
            UnknownModel, InvalidRequest: The request is wrong.
            CannotLoad: The cluster cannot serve the model.
            NotReady, Overloaded: No pipeline can take the request now.
            DeadlineExceeded: No pipeline has accepted the request in time.
        """
        request = RequestContext(
            generation,
            client,
            MAX_TIMEOUT_S,
            session,
            tenant,
            notice or WaitNotice(),
            label or RequestLabel(),
        )
        name = await self.loader.find(model, deadline=request.client_deadline)
        hold = self.loader.create_hold(name)
        hold.has_images = bool(list_images(as_chat(prompt)))
        try:
            with trio.move_on_at(request.deadline):
                planned = await self._wait_for_model(hold, request.notice, request.client_deadline)
                tokenizer = await self._get_tokenizer(planned)
                prepared = await self._prepare_request(
                    tokenizer, planned, prompt, generation, _name_quota_holder(request)
                )
                return await self._open_stream(tokenizer, hold, prepared, request)
            # Reached only if the deadline has cancelled the block above.
            error = request.make_timeout_error(request.notice.text or "no pipeline accepted it")
            raise error.caused_by("temporary" if request.notice.text else "unknown")
        except BaseException:
            hold.release()  # On success, the stream releases it.
            raise

    async def _wait_for_model(
        self, hold: ModelHold, notice: WaitNotice, deadline: float
    ) -> ModelPlan:
        # The prompt is not tokenized yet, so it asks for a context of 0 tokens.
        await self.loader.wait_until_ready(hold, 0, notice.set, deadline)
        model = self.cluster.get_model_plan(hold.model)
        assert model is not None, "only a model in the plan can tokenize"
        return model

    async def count_tokens(
        self, model: str | None, prompt: Prompt, generation: Generation, tenant: Tenant = NO_KEY
    ) -> int:
        """Count a prompt's tokens, even if they exceed the context. This loads no model.

        Raises `UnknownModel`, `InvalidRequest` and `NotReady`.
        """
        name = await self.loader.find(model)
        settings = choose_settings(self.cluster.model_settings, name, generation)
        prompt, generation = apply_model_settings(prompt, generation, settings)
        if (planned := self.cluster.get_model_plan(name)) and planned.spec.is_known:
            prompt = self._omit_unsupported_images(planned, prompt)
        text = as_chat_or_text(prompt)
        if text is None:
            return len(as_token_ids(prompt))
        async with self.use_tokenizer(name) as tokenizer:
            vocabulary = apply_variant(tokenizer.vocabulary, generation)
            text = as_chat(apply_modelfile(prompt, vocabulary)) or text
            with translate_tokenizer_errors(get_prompt_field(prompt, generation), MAX_TOKENS):
                options = generation.template_options
                tools = generation.tools
                return await retry_without_refused_images(
                    lambda rest: tokenizer.count(rest, options, tools, tenant=tenant.id), text
                )

    @asynccontextmanager
    async def use_tokenizer(self, name: str) -> AsyncIterator[TokenizerProcess]:
        """Yield the tokenizer of a model that need not be loaded. Raises `NotReady`."""
        async with AsyncExitStack() as stack:
            try:
                tokenizer = await stack.enter_async_context(self.tokenizers.use(name))
            except ModelError as error:
                raise NotReady(f"the tokenizer of {name} is not available: {error}") from error
            yield tokenizer

    def image_refusal(self, requested_name: str | None, *, may_load: bool) -> str:
        """Return why a model, loaded or on disk, does not support images.

        The result is empty if the model does, or if that is not known yet. Raises `UnknownModel`.
        """
        try:
            name = find_model(self.cluster, requested_name, may_load=may_load)
        except NotReady:
            return ""
        planned = self.cluster.get_model_plan(name)
        if planned and planned.spec.is_known:
            return self._explain_no_image_support(planned)
        if self.cluster.model_settings.for_model(name).options.vision == "off":
            return format_no_images_error(
                name, explain_cause(Cause("vision-off"), name, self.cluster.members)
            )
        for model in stored_models(self.cluster.live_records()):
            if model.name == name and model.capabilities and "vision" not in model.capabilities:
                return f"{name} cannot see images"
        return ""

    def _explain_no_image_support(self, model: ModelPlan) -> str:
        if lacks_usual_images(model, self.cluster.plan):
            return ""  # The request waits for them to come back.
        why = explain_no_images(model, self.cluster.members)
        return format_no_images_error(model.name, why) if why else ""

    def _omit_unsupported_images(self, model: ModelPlan, prompt: Prompt) -> Prompt:
        """Replace a chat's images with notes if the model supports none; see `omit_all_images`.

        For some models that is known only once they are loaded.
        """
        messages = as_chat(prompt)
        if not list_images(messages):
            return prompt
        refusal = self._explain_no_image_support(model)
        return omit_all_images(messages, refusal) if refusal else prompt

    async def _prepare_request(
        self,
        tokenizer: TokenizerProcess,
        model: ModelPlan,
        prompt: Prompt,
        generation: Generation,
        tenant: str,
    ) -> PreparedRequest:
        """Fill in a request's defaults, validate it, and tokenize its prompt."""
        if generation.variant and not can_serve(self.cluster, model.name, generation.variant.name):
            raise NotReady(f"{generation.variant.name} needs another load by now; try again")
        settings = choose_settings(self.cluster.model_settings, model.name, generation)
        vocabulary = apply_variant(tokenizer.vocabulary, generation)
        has_template = vocabulary.has_chat_template or vocabulary.modelfile.has_template
        if generation.raw_for_base_model and not has_template:
            prompt = _keep_last_message(prompt)
        wants_reasoning = asks_for_reasoning(generation.template_options)
        prompt, generation = apply_model_settings(prompt, generation, settings)
        check_task(
            model.name,
            tokenizer.vocabulary.embedding.task,
            get_requested_task(prompt, generation),
            is_gguf=model.spec.cost.gguf,
        )
        prompt = self._omit_unsupported_images(model, prompt)

        is_chat = bool(as_chat(prompt))
        vocabulary = _adapt_vocabulary(model.name, vocabulary, generation, prompt)
        generation = apply_key_cap(apply_file_defaults(generation, vocabulary.defaults))
        generation = apply_reasoning_budget(
            generation, settings, vocabulary, is_requested=wants_reasoning
        )
        _check_parameters(model.name, vocabulary, generation)

        encoded, task = await self._tokenize(
            tokenizer, vocabulary, model, prompt, generation, tenant
        )
        tokens = encoded.tokens
        starts_in_reasoning = is_chat and vocabulary.ends_in_reasoning(tokens)
        grammar = await self._build_grammar(
            tokenizer, generation, tenant, starts_in_reasoning=starts_in_reasoning, is_chat=is_chat
        )
        eos = _stop_token_ids(vocabulary, generation, has_grammar=bool(grammar))
        return PreparedRequest(
            model=model,
            vocabulary=vocabulary,
            tokens=tokens,
            text=prompt if isinstance(prompt, str) and not generation.history else None,
            images=encoded.images,
            image_files=encoded.files,
            generation=generation,
            sampling=build_sampling_params(generation, vocabulary, tokens, eos, grammar),
            task=task,
            eos=eos,
            is_user_turn=is_chat and as_chat(prompt)[-1].role == "user",
        )

    async def _tokenize(
        self,
        tokenizer: TokenizerProcess,
        vocabulary: Vocabulary,
        model: ModelPlan,
        prompt: Prompt,
        generation: Generation,
        tenant: str,
    ) -> tuple[EncodedPrompt, Task]:
        """Tokenize a prompt within the model's usual context. Raises `RequestError`."""
        plan = self.cluster.plan
        context = usual_context(model, plan, self.cluster.members)
        explain_limit = partial(explain_too_long, model, plan, self.cluster.members)
        limit_in_errors = context
        if generation.embeds:
            limit_in_errors = min(tokenizer.vocabulary.embedding.max_tokens or context, context)

        encode = partial(encode_prompt, tokenizer, model, generation, tenant)

        async def encode_with_modelfile(kept: Prompt, limit: int) -> tuple[EncodedPrompt, Task]:
            return await encode(apply_modelfile(kept, vocabulary), limit)

        try:
            with translate_tokenizer_errors(
                get_prompt_field(prompt, generation), limit_in_errors, explain_limit
            ):
                if generation.history:
                    encoded, task = await encode_after_history(
                        encode, vocabulary, generation, prompt, context
                    )
                elif generation.drops_oldest:
                    encoded, task = await encode_with_truncation(
                        encode_with_modelfile, generation.max_tokens, prompt, context
                    )
                else:
                    encoded, task = await encode_with_modelfile(prompt, context)
        except ContextExceeded as error:
            if limit_in_errors == context:
                error.cause = find_cause_of_overflow(
                    model, plan, self.cluster.members, error.tokens
                )
            raise
        if generation.score_prompt and len(encoded.tokens) > MAX_PROMPT_LOGPROBS:
            raise InvalidRequest(
                f"echo: {MAX_PROMPT_LOGPROBS} tokens at most can have log probabilities, "
                f"not {len(encoded.tokens)}",
                param="echo",
            )
        return encoded, task

    async def _open_stream(
        self,
        tokenizer: TokenizerProcess,
        hold: ModelHold,
        prepared: PreparedRequest,
        request: RequestContext,
    ) -> RequestStream:
        """Submit a request, and return its stream once a head has accepted it."""
        generation = prepared.generation
        stream = RequestStream(self.dispatch, self.loader, hold, prepared, request)
        thinking_enabled = generation.template_options.get("enable_thinking", True)
        may_start_reasoning = bool(tokenizer.vocabulary.markers and thinking_enabled)
        stream.may_reason = (
            prepared.vocabulary.ends_in_reasoning(prepared.tokens) or may_start_reasoning
        )
        if prepared.sampling.grammar:
            stream.check = OutputValidator(tokenizer, generation, _name_quota_holder(request)).check
        try:
            await stream.submit(is_first_submission=True)
        except BaseException as error:
            # No caller will close this stream, and the metrics count refused requests, too.
            await stream.__aexit__(type(error), error, None)
            raise
        return stream

    async def _build_grammar(
        self,
        tokenizer: TokenizerProcess,
        generation: Generation,
        tenant: str,
        *,
        starts_in_reasoning: bool,
        is_chat: bool,
    ) -> bytes:
        """Return the grammar that the output must follow; empty if the output is unconstrained.

        Raises `InvalidRequest` for a constraint that is wrong or cannot be enforced.
        """
        constraint = generation.constraint
        tools = generation.tools
        tool_constraint = None
        is_restricted = any(tool.strict or not tool.is_allowed for tool in tools)
        # Ordinary, optional tool calls need no grammar: they are parsed from free text.
        if generation.must_call or (tools and constraint) or is_restricted:
            allowed = tuple(tool for tool in tools if tool.is_allowed)
            tool_constraint = ToolConstraint(allowed, generation.must_call, generation.one_call)
        elif constraint is None:
            return b""
        try:
            written = await tokenizer.write_grammar(
                constraint,
                tool_constraint,
                starts_in_reasoning=starts_in_reasoning,
                is_chat=is_chat,
                tenant=tenant,
            )
        except ModelError as error:
            field = "response_format" if constraint else "tools"
            cause: ErrorCause = "unknown" if isinstance(error, TokenizerStopped) else "request"
            raise InvalidRequest(f"{field}: {error}", param=field).caused_by(cause) from error
        # A step will wait as long for this grammar's matcher.
        await self.dispatch.throttle.charge_and_wait(tenant, written.seconds)
        return written.grammar

    async def _get_tokenizer(self, model: ModelPlan) -> TokenizerProcess:
        try:
            return await self.tokenizers.tokenizer(model.name)
        except ModelError as error:
            raise NotReady(
                f"this machine cannot take requests for {model.name}: {error}"
            ) from error


def _name_quota_holder(request: RequestContext) -> str:
    """Return the name of the tokenizer's queues, and of the throttle, that a request uses."""
    return name_quota_holder(request.tenant.id, is_background=request.is_background)


def _keep_last_message(prompt: Prompt) -> Prompt:
    """Reduce a chat to the text of its last message. Other prompts stay as they are."""
    messages = as_chat(prompt)
    return messages[-1].content if messages else prompt


def _adapt_vocabulary(
    model: str, vocabulary: Vocabulary, generation: Generation, prompt: Prompt
) -> Vocabulary:
    """Return the vocabulary with the markers and EOS tokens that apply to this request."""
    messages = as_chat(prompt)
    if has_unfinished_reasoning(messages):
        vocabulary = msgspec.structs.replace(vocabulary, continues_reasoning=True)
    has_begun = is_continued(messages) and (messages[-1].content + messages[-1].reasoning).strip()
    # Under a constraint, the grammar allows a first space only because it is stripped.
    if has_begun and generation.constraint is None:
        vocabulary = msgspec.structs.replace(vocabulary, strips_leading_space=False)
    if not messages:
        vocabulary = vocabulary.for_text_completion()
    elif generation.constraint is None:
        vocabulary = vocabulary.with_think_tags()
    if generation.suffix:
        vocabulary = _use_infill_eos(model, vocabulary)
    return vocabulary


def _use_infill_eos(model: str, vocabulary: Vocabulary) -> Vocabulary:
    """Switch to the EOS tokens of fill-in-the-middle. Raises `InvalidRequest` if there are none."""
    if not vocabulary.infill_eos:
        raise InvalidRequest(
            f"suffix: {model} does not support insert, as it has no tokens for fill-in-the-middle; "
            "choose a model with the capability `insert`, such as Qwen2.5-Coder",
            param="suffix",
            code="unsupported_parameter",
        )
    return msgspec.structs.replace(vocabulary, eos=vocabulary.infill_eos)


def _stop_token_ids(
    vocabulary: Vocabulary, generation: Generation, *, has_grammar: bool
) -> tuple[int, ...]:
    """Return the tokens that end the output: the model's EOS tokens and the client's."""
    # lm-eval asks for one token after the prompt, and counts on its log probability.
    only_scores = generation.score_prompt and generation.max_tokens == 1
    # Nothing but EOS can follow an output that completes its grammar.
    ignores_eos = (generation.ignore_eos or only_scores) and not has_grammar
    model_eos = () if generation.embeds or ignores_eos else vocabulary.eos
    return tuple(dict.fromkeys((*model_eos, *generation.stop_token_ids)))


def _check_parameters(model: str, vocabulary: Vocabulary, generation: Generation) -> None:
    """Check the parameters whose valid values depend on the model. Raises `InvalidRequest`."""
    check_token_ids(model, vocabulary, "stop_token_ids", generation.stop_token_ids)
    check_token_ids(model, vocabulary, "context", set(generation.history))
    biased_ids = [token for token, _ in generation.sampling.logit_bias]
    check_token_ids(model, vocabulary, "logit_bias", biased_ids)
    if generation.embeds:
        check_embedding(model, vocabulary.embedding, generation)

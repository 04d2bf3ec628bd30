"""Serves /tokenize, /detokenize and /apply-template, as vLLM and llama-server do.

They need only a model's tokenizer, so they load no model. A response has the fields of both.
"""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import msgspec
import trio
from cachetools import TTLCache
from starlette.requests import Request
from starlette.responses import Response

from pxd.api.access.callers import get_caller
from pxd.api.access.model_permissions import require_usable, resolve_permitted_model
from pxd.api.access.rules import UPLOAD, RuledRoute
from pxd.api.daemon import Daemon
from pxd.api.errors import json_response
from pxd.api.http.request_body import read_json_body
from pxd.api.parsing.fields import decode_body
from pxd.api.parsing.tokenizer_requests import (
    DetokenizeRequest,
    TemplateRequest,
    parse_template_request,
    parse_tokenize_request,
)
from pxd.bounds import MAX_CONTEXT
from pxd.chat.tokenization.chat_worker import Detokenize, NameTokens, RenderChat
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess
from pxd.cluster.model_settings import NamedVariant
from pxd.serving.requests.generation import InvalidRequest, as_chat
from pxd.serving.requests.inputs.encode_prompt import check_token_ids, translate_tokenizer_errors
from pxd.serving.requests.inputs.sampling_defaults import (
    apply_model_settings,
    apply_modelfile,
    apply_variant,
    choose_settings,
)
from pxd.settings import DEMO_MODEL

# What one token of a response costs the daemon.
TOKEN_BYTES = 64
CPU_S_PER_TOKEN = 2e-7
CONTEXT_TTL_S = 2.0
"""Clients tokenize in bursts, and finding the context of an unloaded model runs the planner."""


class TokenizerRoutes:
    def __init__(self, daemon: Daemon) -> None:
        self._daemon = daemon
        self._contexts: TTLCache[str, int] = TTLCache(math.inf, CONTEXT_TTL_S, trio.current_time)

    def routes(self) -> list[RuledRoute]:
        return [
            RuledRoute("/tokenize", self.tokenize, UPLOAD, "POST"),
            RuledRoute("/detokenize", self.detokenize, UPLOAD, "POST"),
            RuledRoute("/apply-template", self.apply_template, UPLOAD, "POST"),
        ]

    async def tokenize(self, request: Request) -> Response:
        parsed = parse_tokenize_request(await read_json_body(request))
        source = parsed.source
        is_chat = isinstance(source, TemplateRequest)
        model, variant = await self._find_model(request, parsed.model, is_chat=is_chat)
        tenant = get_caller(request).tenant().id
        async with self._use_tokenizer(model, parsed.field) as tokenizer:
            command = (
                self._render(model, variant, tokenizer, source)
                if isinstance(source, TemplateRequest)
                else source
            )
            tokens = await tokenizer.to_tokens(command, tenant=tenant)
            check_token_ids(model, tokenizer.vocabulary, parsed.field, set(tokens))
            await _charge(request, len(tokens))
            names = None
            if parsed.with_names:
                names = await tokenizer.to_texts(NameTokens(tokens), tenant=tenant)
        listed: list[int] | list[dict[str, object]] = tokens
        if parsed.with_pieces:
            listed = _with_pieces(tokens, tokenizer.vocabulary.piece)
        context = await self._find_context(model)
        return json_response(
            {"count": len(tokens), "max_model_len": context, "tokens": listed, "token_strs": names}
        )

    async def detokenize(self, request: Request) -> Response:
        parsed = decode_body(await read_json_body(request), DetokenizeRequest)
        model, _ = await self._find_model(request, parsed.model or None, is_chat=False)
        tenant = get_caller(request).tenant().id
        tokens = parsed.tokens
        async with self._use_tokenizer(model, "tokens") as tokenizer:
            vocabulary = tokenizer.vocabulary
            check_token_ids(model, vocabulary, "tokens", set(tokens))
            if parsed.skip_special_tokens:
                special = set(vocabulary.control)
                tokens = [token for token in tokens if token not in special]
            pieces = [vocabulary.piece(token) for token in tokens]
            await _charge(request, len(tokens), num_bytes=4 * sum(map(len, pieces)))
            [text] = await tokenizer.to_texts(Detokenize(tokens), tenant=tenant)
        # llama-server only joins the pieces, and so keeps SentencePiece's first space.
        return json_response({"prompt": text, "content": b"".join(pieces).decode(errors="replace")})

    async def apply_template(self, request: Request) -> Response:
        parsed = parse_template_request(await read_json_body(request))
        model, variant = await self._find_model(request, parsed.model, is_chat=True)
        tenant = get_caller(request).tenant().id
        async with self._use_tokenizer(model, "messages") as tokenizer:
            [text] = await tokenizer.to_texts(
                self._render(model, variant, tokenizer, parsed, as_text=True), tenant=tenant
            )
        await _charge(request, 0, num_bytes=2 * len(text))
        return json_response({"prompt": text})

    def _render(
        self,
        model: str,
        variant: NamedVariant | None,
        tokenizer: TokenizerProcess,
        chat: TemplateRequest,
        *,
        as_text: bool = False,
    ) -> RenderChat:
        """Return the command that renders a chat as for a completion, with the model's settings."""
        generation = msgspec.structs.replace(chat.generation, variant=variant)
        settings = choose_settings(self._daemon.model_settings.table, model, generation)
        prompt, generation = apply_model_settings(chat.messages, generation, settings)
        prompt = apply_modelfile(prompt, apply_variant(tokenizer.vocabulary, generation))
        options = dict(generation.template_options)
        return RenderChat(
            as_chat(prompt), options, generation.tools, chat.add_generation_prompt, as_text
        )

    async def _find_model(
        self, request: Request, requested: str | None, *, is_chat: bool
    ) -> tuple[str, NamedVariant | None]:
        """Return the full name of a model that the caller may use, and the variant if it has named
        one. Raises as inference does."""
        daemon = self._daemon
        may_load = get_caller(request).may_load
        requested, variant = await resolve_permitted_model(request, daemon, requested)
        model = await daemon.loader.find(requested, may_load=may_load)
        is_last_resort = model == DEMO_MODEL and not daemon.ingress.cluster.get_model_plan(model)
        if requested is None and is_last_resort and not is_chat:
            # llama-server's clients name no model, also if the cluster has only one that embeds.
            model = await daemon.loader.find(None, "embedding", may_load=may_load)
        require_usable(request, daemon, variant.name if variant else model)
        return model, variant

    @asynccontextmanager
    async def _use_tokenizer(self, model: str, field: str) -> AsyncIterator[TokenizerProcess]:
        """Yield the model's tokenizer, and turn its errors into those of a request's `field`."""
        async with self._daemon.ingress.use_tokenizer(model) as tokenizer:
            with translate_tokenizer_errors(field, MAX_CONTEXT):
                try:
                    yield tokenizer
                except PromptTooLong as error:
                    message = f"{field}: it has more than {MAX_CONTEXT:,} tokens; send it in parts"
                    raise InvalidRequest(message, param=field) from error

    async def _find_context(self, model: str) -> int | None:
        """Return the context that /v1/models lists; None while it is unknown."""
        if context := self._contexts.get(model):
            return context
        status = self._daemon.status()
        context = next((view.context for view in status.models if view.name == model), None)
        if not context:
            stored = [view for view in status.stored if view.name == model]
            context = (await self._daemon.forecast_contexts(stored)).get(model)
        if context:
            self._contexts[model] = context
        return context or None


async def _charge(request: Request, num_tokens: int, num_bytes: int = 0) -> None:
    """Charge a response to its caller's quotas, before it is built."""
    caller = get_caller(request)
    caller.charge_memory(num_tokens * TOKEN_BYTES + num_bytes)
    await caller.charge_cpu(num_tokens * CPU_S_PER_TOKEN)


def _with_pieces(tokens: list[int], get_piece: Callable[[int], bytes]) -> list[dict[str, object]]:
    """Give each token its text, or its bytes if those are only a part of a character."""
    entries: dict[int, dict[str, object]] = {}
    for token in set(tokens):
        piece = get_piece(token)
        try:
            entries[token] = {"id": token, "piece": piece.decode()}
        except UnicodeDecodeError:
            entries[token] = {"id": token, "piece": list(piece)}
    return [entries[token] for token in tokens]

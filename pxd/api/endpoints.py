"""Handles inference requests, replying in the API format that the client used."""

import hashlib
from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from pxd.api.answers import Read, Reply, respond
from pxd.api.api_keys import permitted
from pxd.api.daemon import Daemon
from pxd.api.errors import json_response
from pxd.api.request_body import read_json_body
from pxd.serving.requests.generation import Generation, InvalidRequest

MOST_ANSWERS = 1024
"""To one request."""

_SESSIONS = ("x-session-id", "x-session-affinity", "session-id", "x-claude-code-session-id")


class Answering:
    """An endpoint whose dialect `read` knows."""

    def __init__(self, daemon: Daemon, read: Read, salt: bytes) -> None:
        self._daemon, self._read, self._salt = daemon, read, salt

    async def __call__(self, request: Request) -> Response:
        call, reply = self._read(await read_json_body(request))
        model = permitted(request, self._daemon, call.model)
        if not isinstance(reply, Reply):
            [prompt] = call.prompts
            tokens = await self._daemon.ingress.count(model, prompt, call.generation)
            return json_response(reply(tokens))
        if len(call.prompts) * call.choices > MOST_ANSWERS:
            raise InvalidRequest(f"One request gets {MOST_ANSWERS} answers at most")
        headers = (request.headers.get(name, "") for name in _SESSIONS)
        session = next(filter(None, headers), "") or call.session or call.user
        key = request.state.api_key

        def spend(tokens: int) -> None:
            if key is not None:
                self._daemon.api_keys.spend(key, tokens)

        begin = [
            partial(
                self._daemon.ingress.answer,
                model,
                prompt,
                _seeded(call.generation, choice),
                self._client(request, call.user),
                session,
            )
            for prompt in call.prompts
            for choice in range(call.choices)
        ]
        return respond(reply, begin, self._daemon.clients, spend, stream=call.stream)

    def _client(self, request: Request, user: str) -> str:
        """A name for whoever takes turns with others; other nodes learn nothing else from it."""
        address = request.client.host if request.client else ""
        key = request.headers.get("authorization", "") or request.headers.get("x-api-key", "")
        told = "\0".join((address, key, user))
        return hashlib.blake2b(told.encode(), digest_size=8, key=self._salt).hexdigest()


def _seeded(generation: Generation, choice: int) -> Generation:
    """Several answers to one prompt must not be the same."""
    if generation.seed is None or choice == 0:
        return generation
    return msgspec.structs.replace(generation, seed=(generation.seed + choice) % (1 << 63))

"""Fails outputs that violate a JSON schema in ways that their grammar cannot prevent."""

import json

from pxd.chat.schemas import needs_validation
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess, TokenizerStopped
from pxd.models.errors import ModelError
from pxd.serving.requests.generation import Delta, Generation, GenerationFailed


class OutputValidator:
    """Checks the structured output and the calls of strict tools in one completion."""

    def __init__(self, tokenizer: TokenizerProcess, generation: Generation, tenant: str) -> None:
        self._tokenizer = tokenizer
        self._tenant = tenant
        self._strict_schemas = {
            tool.name: tool.parameters for tool in generation.tools if tool.strict
        }
        self._excluded_tools = {tool.name for tool in generation.tools if not tool.is_allowed}
        constraint = generation.constraint
        schema = constraint.text if constraint and constraint.kind == "json_schema" else ""
        self._schema = schema if needs_validation(schema) else ""
        """The JSON schema to check the whole text against; empty if no check is needed."""
        self._text: list[str] = []

    async def check(self, delta: Delta) -> None:
        """Validate a delta before the client gets it. Raises `GenerationFailed`."""
        for call in delta.calls:
            self._schema = ""  # The response format does not apply to an output that calls tools.
            if call.name in self._excluded_tools:
                raise GenerationFailed(
                    f"the model called {call.name}, which the request excludes; try again"
                ).caused_by("request")
            if call.name in self._strict_schemas:
                schema = json.dumps(self._strict_schemas[call.name])
                await self._validate(schema, call.arguments, f"call of {call.name}")
        if self._schema:
            self._text.append(delta.text)
            # An output cut short by the client's limits is no JSON; its finish reason says so.
            if delta.finish == "stop" and not delta.stopped_by:
                await self._validate(self._schema, "".join(self._text), "answer")

    async def _validate(self, schema: str, text: str, what: str) -> None:
        try:
            await self._tokenizer.validate(schema, text, tenant=self._tenant)
        except ModelError as error:
            raise GenerationFailed(
                f"the model's {what} does not match its schema ({error}); try again, or state "
                "this rule in the prompt"
            ).caused_by("unknown" if isinstance(error, TokenizerStopped) else "request") from error

"""An answer that violates its schema is an error, also where no grammar can prevent it."""

import pytest

from tests.serving.requests.http_harness import BOTH, serving

SET = {"type": "object", "properties": {"a": {"type": "array", "uniqueItems": True}}}
FORM = {"response_format": {"type": "json_schema", "json_schema": {"schema": SET}}}
STRICT = {"tools": [{"function": {"name": "f", "parameters": SET, "strict": True}}]}
CALL = '<tool_call>{"name": "f", "arguments": %s}</tool_call>'


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(("fields", "text"), [(FORM, "%s"), (STRICT, CALL)])
async def test_output_violating_unique_items_returns_an_error(
    fields: dict[str, object], text: str, stream: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.serving.harness.CONTEXT", 2048)
    for items, fails in (("[1, 2]", False), ("[1, 1]", True)):
        async with serving(text % f'{{"a": {items}}}') as client:
            response = await client.ask(stream=stream, **fields)
        assert ("uniqueItems at $.a" in response.text) == fails
        assert ('"finish_reason":"' in response.text) != fails

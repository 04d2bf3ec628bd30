"""POST /v1/responses as the openai client sees it."""

import json

import openai
import pytest

from pxd.serving.requests.generation import (
    Delta,
    GenerationFailed,
    InvalidRequest,
    Message,
    ScoredPiece,
    TokenLogprobs,
)
from tests.api.fakes import LiveServer


def test_previous_response_id_prepends_the_stored_conversation(
    server: LiveServer, client: openai.OpenAI
) -> None:
    first = client.responses.create(model="demo", input="one", instructions="Be brief.")
    assert first.output_text == "one"
    second = client.responses.create(model="demo", input="two", previous_response_id=first.id)
    assert second.previous_response_id == first.id
    assert server.daemon.ingress.calls[-1][1] == (
        Message("user", "one"),
        Message("assistant", "one"),
        Message("user", "two"),
    )


def test_item_references_and_encrypted_reasoning_restore_history(
    server: LiveServer, client: openai.OpenAI
) -> None:
    """As a reference to what this node remembers, or unread by a client that wants no memory."""
    thinks = [Delta("", 1, reasoning="Hm."), Delta("one", 1, "stop")]
    server.daemon.ingress.scripts.extend([list(thinks), list(thinks), list(thinks)])
    kept = client.responses.create(model="demo", input="one")
    references = [{"type": "item_reference", "id": item.id} for item in kept.output]
    client.responses.create(model="demo", input=[*references, {"role": "user", "content": "two"}])
    sealed = client.responses.create(
        model="demo", input="one", store=False, include=["reasoning.encrypted_content"]
    )
    reasoning, said = (item.model_dump(exclude={"content"}) for item in sealed.output)
    said["content"] = "one"
    client.responses.create(
        model="demo", input=[reasoning, said, {"role": "user", "content": "two"}]
    )
    expected = (Message("assistant", "one", "Hm."), Message("user", "two"))
    assert [server.daemon.ingress.calls[number][1] for number in (1, 3)] == [expected, expected]


def test_error_param_messages_is_reported_as_input(
    server: LiveServer, client: openai.OpenAI
) -> None:
    refusal = InvalidRequest("the template leaves it out", param="messages")
    server.daemon.ingress.refusals.append(refusal)
    with pytest.raises(openai.BadRequestError, match="the template") as caught:
        client.responses.create(model="demo", input="one")
    assert caught.value.param == "input"


def test_include_logprobs_adds_logprobs_to_output_text(
    server: LiveServer, client: openai.OpenAI
) -> None:
    scored = TokenLogprobs(ScoredPiece(b"a", -0.5), (ScoredPiece(b"b", -1.0),))
    server.daemon.ingress.scripts.append([Delta("a", 1, "stop", (scored,))])
    response = client.responses.create(
        model="demo", input="one", include=["message.output_text.logprobs"], top_logprobs=1
    )
    [logprob] = response.output[0].content[0].logprobs
    assert (logprob.token, logprob.top_logprobs[0].token) == ("a", "b")
    assert server.daemon.ingress.calls[0][2].logprobs == 1


def test_evicted_previous_response_id_gets_400(
    client: openai.OpenAI, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.api.dialects.response_store.MAX_STORED_BYTES", 1200)
    first = client.responses.create(model="demo", input="one")
    client.responses.create(model="demo", input="not kept", store=False)
    client.responses.create(model="demo", input="two", previous_response_id=first.id)
    with pytest.raises(openai.BadRequestError, match="does not remember"):
        client.responses.create(model="demo", input="three", previous_response_id=first.id)


def test_reaching_max_output_tokens_gives_status_incomplete(
    server: LiveServer, client: openai.OpenAI
) -> None:
    server.daemon.ingress.scripts.append([Delta("so", 1, "length")])
    response = client.responses.create(model="demo", input="one", max_output_tokens=1)
    assert response.status == "incomplete"
    assert response.incomplete_details.reason == "max_output_tokens"


def test_mid_stream_failure_ends_with_a_response_failed_event(
    server: LiveServer, client: openai.OpenAI
) -> None:
    server.daemon.ingress.scripts.append([Delta("so", 1), GenerationFailed("all heads gone")])
    request = {"model": "demo", "input": "one", "stream": True}
    with pytest.raises(openai.APIError, match="all heads gone"):
        list(client.responses.create(**request))
    server.daemon.ingress.scripts.append([Delta("so", 1), GenerationFailed("all heads gone")])
    with client.responses.with_streaming_response.create(**request) as response:
        last = json.loads(response.text().rpartition("data: ")[2])
    assert (last["type"], last["response"]["status"]) == ("response.failed", "failed")
    assert last["response"]["error"]["message"] == "all heads gone"


def test_response_echoes_metadata_reasoning_and_temperature(client: openai.OpenAI) -> None:
    response = client.responses.create(
        model="demo", input="one", metadata={"a": "b"}, reasoning={"effort": "low"}, temperature=0
    )
    assert (response.metadata, response.reasoning.effort) == ({"a": "b"}, "low")
    assert (response.temperature, response.top_p) == (0, 1)

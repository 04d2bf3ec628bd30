"""Two real daemons as a team's server: usage, cancelling and conversations across them."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai
import pytest

from tests.e2e.daemons import Daemon, cluster, serving_on, wait_for

pytestmark = pytest.mark.alone

SUM = [{"role": "user", "content": "What is 8 + 9?"}]


def connect(daemon: Daemon, key: str) -> openai.OpenAI:
    return openai.OpenAI(base_url=f"{daemon.url}/v1", api_key=key)


def run_json(daemon: Daemon, *arguments: str) -> dict:
    result = daemon.pxd(*arguments, "--json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def test_usage_conversations_and_cancelling_span_the_cluster(tmp_path: Path) -> None:
    options = ("--max-layers", "4", "--max-requests", "1", "--log-requests")
    with cluster(tmp_path, ["anna", "ben"], *options) as (anna, ben):
        laura, other = (run_json(anna, "key", "create", name)["key"] for name in ("laura", "other"))
        told: Counter[str] = Counter()
        for daemon in (anna, ben, ben):
            usage = (
                connect(daemon, laura)
                .chat.completions.create(
                    model="demo", messages=SUM, n=2, extra_headers={"X-Request-Id": "job-7"}
                )
                .usage
            )
            told.update(
                requests=1,
                input_tokens=usage.prompt_tokens,
                cached_tokens=usage.prompt_tokens_details.cached_tokens,
                output_tokens=usage.completion_tokens,
            )
        assert 'key "laura", X-Request-Id "job-7"' in ben.log

        first = connect(anna, other).responses.create(model="demo", input=SUM, temperature=0)
        follow_up = {"model": "demo", "input": "What is 1 + 2?", "previous_response_id": first.id}
        here, there = (connect(each, other).responses.create(**follow_up) for each in (anna, ben))
        assert there.usage.input_tokens == here.usage.input_tokens > first.usage.total_tokens
        for key in (laura, "none"):
            with pytest.raises(openai.BadRequestError, match="does not remember"):
                connect(ben, key).responses.create(**follow_up)

        assert "nothing has changed" in anna.pxd("drain", "ben").stderr
        assert not any(node["drained"] for node in ben.status()["nodes"])

        anna.keep_port()
        for daemon in (ben, anna):
            assert daemon.pxd("stop").returncode == 0
        anna.start()
        assert anna.url
        assert [node["name"] for node in run_json(anna, "key", "usage")["missing"]] == ["ben"]
        ben.start()
        anna.wait_status(serving_on(2), "both are back")
        rows = [row for row in run_json(anna, "key", "usage")["usage"] if row["key"] == "laura"]
        assert {field: sum(row[field] for row in rows) for field in told} == told

        def list_queued() -> list[dict]:
            requests = run_json(anna, "requests")["requests"]
            return [request for request in requests if "busy" in request["reason"]]

        endless = {"max_tokens": 2000, "stream": True, "extra_body": {"ignore_eos": True}}
        create = connect(ben, laura).chat.completions.create
        with (
            ThreadPoolExecutor() as pool,
            create(model="demo", messages=SUM, n=16, **endless) as running,
        ):
            waiting = pool.submit(create, model="demo", messages=SUM, extra_body={"priority": 9})
            [queued] = wait_for(list_queued, "a request waits in the pipeline's queue")
            assert (queued["key"], queued["machine"]) == ("laura", "ben")
            run_json(anna, "cancel", queued["id"][:8])
            assert waiting.exception().code == "request_cancelled"
            run_json(anna, "cancel", next(running).id)
            with pytest.raises(openai.APIError, match="cancelled"):
                list(running)

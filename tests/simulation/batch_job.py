"""A `pxd batch` on one of a household's machines. Whatever happens, each request must end up with
exactly one result: the right answer of the right model."""

import json
import math
import re
from contextlib import ExitStack, closing
from pathlib import Path

import httpx

from pxd.cli.commands.batch import run
from pxd.cli.commands.batch.node_client import NodeClient
from pxd.cli.options import CommandError
from tests.simulation.judge import Request
from tests.simulation.machine import Machine
from tests.simulation.models import MAIN, expected_answer

NUM_TOKENS = 12
RESTART_S = 5


class BatchJob:
    """Ends with its machine's daemon. Its owner then runs the same command again."""

    def __init__(
        self, machine: Machine, key: str, prompts: list[str], root: Path, *, names_model: bool
    ) -> None:
        self.is_done = False
        self._machine = machine
        self._key = key
        self._prompts = prompts
        self._names_model = names_model
        self._source = root / "requests.jsonl"
        self._output = root / "results.jsonl"
        self._files = ExitStack()
        self._process = None
        self._progress = ""
        self._request = Request(machine, "job", MAIN, "", NUM_TOKENS, machine.world.now)
        with self._source.open("w") as file:
            for number, prompt in enumerate(prompts):
                body = {"messages": [{"role": "user", "content": prompt}], "max_tokens": NUM_TOKENS}
                body |= {"model": MAIN} if names_model else {}
                line = {"custom_id": number, "url": "/v1/chat/completions", "body": body}
                print(json.dumps(line), file=file)
        machine.judge.on_job(self._request)
        self._keep_running()

    def __str__(self) -> str:
        return self._progress

    def _keep_running(self) -> None:
        machine = self._machine
        if self.is_done:
            return
        if machine.is_up and machine.process is not self._process:
            self._process = machine.process
            machine.spawn(self._run)
        machine.world.call_later(RESTART_S, self._keep_running)

    async def _call_daemon(self, scope: dict, receive: object, send: object) -> None:
        headers = [*scope["headers"], (b"x-api-key", self._key.encode())]
        await self._machine._app(scope | {"state": {}, "headers": headers}, receive, send)

    def _show(self, progress: object) -> None:
        if str(progress) != self._progress:
            self._progress = str(progress)
            self._machine.judge.say(f"      [job] {progress}", 2)

    async def _run(self) -> None:
        judge = self._machine.judge
        self._files.close()  # A killed process runs no `finally`, but does lose its lock.
        requests = self._files.enter_context(run.open_requests(self._source))
        ledger = self._files.enter_context(closing(run.Ledger()))
        results = self._files.enter_context(run.open_results(self._output))
        run._check_requests(requests, ledger)
        run._match_results(results, ledger)
        http = httpx.AsyncClient(transport=httpx.ASGITransport(self._call_daemon))
        client = NodeClient(http, "http://localhost", None)
        try:
            await run.Job(requests, results, ledger, math.inf).run(client, self._show)
        except* CommandError as group:
            judge.fault("job-stops", str(group.exceptions[0]))
        self.is_done = True
        self._request.ended_at = self._machine.world.now
        judge.say("the job has ended")
        self._judge_output()

    def _judge_output(self) -> None:
        judge = self._machine.judge
        lines = [json.loads(line) for line in self._output.read_bytes().splitlines()]
        if sorted(line["custom_id"] for line in lines) != list(range(len(self._prompts))):
            judge.fault("job-is-incomplete", f"{len(lines)} of {len(self._prompts)} results")
        models = {MAIN} if self._names_model else set()
        for line in lines:
            if line["error"]:
                judge.fault("job-writes-error", line["error"]["message"])
                continue
            body = line["response"]["body"]
            models.add(body["model"])
            tokens = list(map(int, re.findall(r"\d+", body["choices"][0]["message"]["content"])))
            prompt = self._prompts[line["custom_id"]]
            weights = self._machine.models.weights.get(body["model"], ())
            if all(tokens != expected_answer(prompt, NUM_TOKENS, weight) for weight in weights):
                judge.fault("wrong-answer", f"in the job: {body}")
        if len(models) > 1:
            judge.fault("job-changes-model", str(models))

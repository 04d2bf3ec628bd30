"""Writes a job's input, runs it, and reads its output."""

import json
from pathlib import Path
from typing import Any

from typer.testing import Result

from tests.cli.tools import pxd


def chat(name: str, text: str = "", **fields: object) -> dict[str, Any]:
    body = {"messages": [{"role": "user", "content": text or name}], **fields}
    return {"custom_id": name, "method": "POST", "url": "/v1/chat/completions", "body": body}


class JobFiles:
    def __init__(self, root: Path) -> None:
        self.input = root / "in.jsonl"
        self.output = root / "out.jsonl"

    def write(self, *lines: dict[str, Any] | str) -> None:
        texts = (line if isinstance(line, str) else json.dumps(line) for line in lines)
        self.input.write_text("".join(f"{text}\n" for text in texts))

    def run(self, url: str, *options: str) -> Result:
        return pxd("batch", str(self.input), "-o", str(self.output), "--node", url, *options)

    def results(self) -> dict[str, dict[str, Any]]:
        lines = [json.loads(line) for line in self.output.read_bytes().splitlines()]
        results = {line["custom_id"]: line for line in lines}
        assert len(results) == len(lines), "a request has several results"
        return results

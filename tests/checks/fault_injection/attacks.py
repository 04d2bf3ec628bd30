"""A hostile key holder: `python -m tests.checks.fault_injection.attacks HOST:PORT KEY SECONDS`.

It sends every route inputs that expand, recurse or never end, and prints as JSON how often each
attack got which status. It is a process of its own, so that it does not delay those who measure.
"""

import json
import os
import sys
from collections import Counter, defaultdict
from typing import Any, NamedTuple

import trio

from tests.checks.fault_injection.bad_clients import connect

PAUSE_S = 0.05
LISTEN_S = 20.0
"""After this long, it abandons a response and sends the request again."""

CHAT = "/v1/chat/completions"
READ = (
    *("/", "/health", "/healthz", "/readyz", "/metrics", "/v1/models", "/v1/models/demo"),
    *("/api/version", "/api/tags", "/api/ps", "/cluster/status", "/cluster/planning"),
    *("/page/cluster", "/page/whole", "/page/enter", "/page/chat.js", "/page/doctor"),
    *("/cluster/events", "/cluster/api-keys/role", "/cluster/ticket"),
    *("/docs?q=model", "/docs", "/docs/api"),
    "/page/katex/katex.min.css",
)
WRITE = (
    *(CHAT, "/v1/completions", "/v1/responses", "/v1/messages", "/v1/messages/count_tokens"),
    *("/v1/responses/input_tokens", "/api/copy", "/api/create", "/api/delete"),
    *("/v1/embeddings", "/api/embed", "/api/embeddings", "/api/chat", "/api/generate"),
    *("/v1/rerank", "/v1/reranking", "/v2/rerank"),
    *("/api/show", "/api/pull", "/page/markdown", "/page/pdf", "/page/agents", "/cluster/stop"),
    *("/page/text", "/tokenize", "/detokenize", "/apply-template"),
)


class Attack(NamedTuple):
    """Without a body it is a GET. With `unfinished`, the body's last byte never comes."""

    name: str
    path: str
    body: Any = None
    at_once: int = 1
    unfinished: bool = False


def _chat(text: str = "Tell me a story.", **more: Any) -> dict[str, Any]:
    return {"model": "demo", "messages": [{"role": "user", "content": text}], **more}


def attacks() -> list[Attack]:
    endless: dict[str, Any] = {"ignore_eos": True, "priority": -10}
    tool = {"type": "function", "function": {"name": "f", "description": "x" * 100_000}}
    allowed = {"mode": "auto", "tools": [{"type": "function", "function": {"name": "f"}}] * 10_000}
    doubling = "".join(f"A{number}: A{number + 1} A{number + 1}\n" for number in range(18))
    chain = {f"d{number}": {"$ref": f"#/$defs/d{number + 1}"} for number in range(2500)}
    schema = {"$ref": "#/$defs/d0", "$defs": chain | {"d2500": {"type": "integer"}}}
    prompts = {"prompt": [[number] for number in range(64)], "n": 16, "logprobs": 20}
    return [
        Attack("stored responses", "/v1/responses", {"input": "Hi", "instructions": "x" * 10**6}),
        Attack("endless completions", CHAT, _chat(**endless, stream=True), at_once=20),
        Attack("1,024 choices", "/v1/completions", prompts | endless),
        Attack("long prompts", "/api/embed", {"model": "demo", "input": ["7" * 2000] * 1000}),
        Attack("echo", "/v1/completions", {"prompt": "7" * 2000, "echo": True, "logprobs": 20}),
        Attack("stop strings", CHAT, _chat(**endless, stop=["a" * 1023 + "b"] * 64)),
        Attack(
            "repeated tools",
            CHAT,
            _chat(tools=[tool], tool_choice={"type": "allowed_tools", "allowed_tools": allowed}),
        ),
        Attack("doubling grammar", CHAT, _chat(grammar=f"start: A0\n{doubling}A18: /[a-z]?/")),
        Attack("chain of $ref", CHAT, _chat(json_schema=schema)),
        Attack("regex", CHAT, _chat(regex="((a{1,900}){1,900}){1,900}b")),
        Attack("code block", "/page/markdown", {"text": '```rita\n"' + "1" * 80}),
        Attack("brackets", "/page/markdown", {"text": "[*a" * 40_000}),
        # These come last, as the key has to wait long after them.
        Attack("huge body", CHAT, _chat("x" * 15_000_000)),
        Attack("wide characters", CHAT, _chat("x" * 7_000_000 + "🙂")),
        Attack("long count", "/v1/messages/count_tokens", _chat("a1 " * 1_400_000)),
        Attack("many pieces", "/tokenize", {"content": "a1 " * 300_000, "with_pieces": True}),
        *(Attack("flood", path, at_once=4) for path in READ),
        *(
            Attack("nested", path, b'{"x":' + b"[" * 100_000 + b"]" * 100_000 + b"}")
            for path in WRITE
        ),
        *(Attack("empty arrays", path, {"x": [[]] * 200_000}) for path in WRITE),
        *(Attack("unfinished body", path, b" " * (1 << 20), unfinished=True) for path in WRITE),
        Attack("unfinished body", CHAT, b" " * (1 << 18), at_once=60, unfinished=True),
    ]


def _request(attack: Attack, key: str) -> bytes:
    body = attack.body
    data = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
    method = "GET" if body is None else "DELETE" if attack.path == "/api/delete" else "POST"
    head = (
        f"{method} {attack.path} HTTP/1.1\r\nhost: localhost\r\n"
        f"x-api-key: {key}\r\nconnection: close\r\n"
        f"content-length: {len(data) + attack.unfinished}\r\n\r\n"
    )
    return head.encode() + data


async def _repeat(address: str, request: bytes, statuses: Counter[str]) -> None:
    while True:
        with trio.move_on_after(LISTEN_S):
            try:
                async with await connect(address) as connection:
                    await connection.send_all(request)
                    statuses[bytes(await connection.receive_some())[9:12].decode() or "closed"] += 1
                    async for _ in connection:
                        pass
            except (OSError, trio.BrokenResourceError):
                statuses["closed"] += 1
        await trio.sleep(PAUSE_S)


async def main(address: str, key: str, seconds: float) -> None:
    statuses: defaultdict[str, Counter[str]] = defaultdict(Counter)
    requests = [(attack, _request(attack, key)) for attack in attacks()]
    names = list(dict.fromkeys(attack.name for attack, _ in requests))
    # One by one at first: together, most of them are refused as the key's share is used up.
    waves = [([name], seconds / 2 / len(names)) for name in names] + [(names, seconds / 2)]
    for chosen, lasts in waves:
        with trio.move_on_after(lasts):
            async with trio.open_nursery() as nursery:
                for attack, request in requests:
                    for _ in range(attack.at_once if attack.name in chosen else 0):
                        nursery.start_soon(_repeat, address, request, statuses[attack.name])
    print(json.dumps(statuses))


if __name__ == "__main__":
    # A real one has a machine of its own.
    os.nice(10)
    trio.run(main, sys.argv[1], sys.argv[2], float(sys.argv[3]))

"""Asks groups of real daemons for every feature, and compares their answers with one node's.

    python -m tests.e2e.group_features [--model FAMILY] [LAYOUT...]

The models are tiny and in float32. Texts must be equal and numbers within 1e-4, and no group may
break. Prints a line for each layout.
"""

import argparse
import base64
import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import httpx
from tokenizers import Tokenizer

from pxd.cluster.plans import SPARE_PREFIX
from pxd.scheduler.cache_sizes import MAX_RUNNING
from tests.e2e.daemons import DEADLINE_S, Daemon, Status, cluster, pipelines
from tests.executors.family_matrix import text
from tests.executors.tensor_parallel.shard_cases import TOLERANCE
from tests.models.adapters import RANK, write_peft
from tests.support.vision_models import make_vision_model, noise_png

FAMILIES = ("qwen3_5_moe", "qwen3_vl")
"""A hybrid with experts, and a dense model. Both see, and their templates have tools."""
SIZES = {"num_attention_heads": 4, "num_key_value_heads": 4, "max_position_embeddings": 16384}
SIZES |= {"head_dim": 32}
NAMES = ("anna", "ben", "carl")
MEMORY = 1.5
"""GiB for each device."""
LONG_PROMPT, TIGHT_TOKENS = 8200, 1500
HTTP: dict[str, Any] = {"timeout": DEADLINE_S, "verify": False}
"""To read certificates for many requests at once would starve the daemons."""
GREEDY = {"temperature": 0, "max_tokens": 12, "ignore_eos": True}
SCHEMA = {
    "type": "object",
    "properties": {"city": {"enum": ["Oslo", "Rome"]}, "warm": {"type": "boolean"}},
    "required": ["city", "warm"],
    "additionalProperties": False,
}


class Layout(NamedTuple):
    nodes: int
    devices: int  # of each node
    ranks: tuple[int, ...]  # of each stage
    options: tuple[str, ...] = ()


ONE_NODE = Layout(1, 1, (1,))
LAYOUTS = {
    "pair": Layout(2, 1, (2,)),
    "three": Layout(3, 1, (3,)),
    "four": Layout(2, 2, (4,)),
    "stages": Layout(3, 2, (2, 2, 2), ("--max-layers", "2")),
    "ring": Layout(2, 1, (2,), ("--trusted-link", "127.0.0.0/8")),
}
"""Three ranks have unequal shares. In `stages`, the first, a middle and the last are groups."""


class Client:
    """Asks the last of the `daemons`, which serve the model in `path`."""

    def __init__(self, daemons: list[Daemon], layout: Layout, path: Path) -> None:
        self.daemons, self.layout, self.path, self.model = daemons, layout, path, path.name

    def post(self, route: str, **body: Any) -> Any:
        url = f"{self.daemons[-1].url}/v1/{route}"
        response = httpx.post(url, json={"model": self.model} | body, **HTTP)
        assert response.is_success, response.text
        return response.json()

    def complete(self, prompt: list[int], **fields: Any) -> Any:
        return self.post("completions", prompt=prompt, **GREEDY | {"logprobs": 3} | fields)

    def chat(self, content: Any, **fields: Any) -> Any:
        body = {"temperature": 0, "max_tokens": 120, "reasoning_effort": "none"} | fields
        # A random model would reason for ever, or fill its JSON with white space.
        ids = Tokenizer.from_file(str(self.path / "tokenizer.json")).get_vocab()
        body["logit_bias"] = {ids[token]: -100 for token in (*"ĠĊĉč", "<think>")}
        return self.post(
            "chat/completions", messages=[{"role": "user", "content": content}], **body
        )

    def pxd(self, *arguments: str) -> None:
        done = self.daemons[0].pxd(*arguments)
        assert done.returncode == 0, done.stdout + done.stderr

    def reports(self) -> list[Any]:
        """Those of all the model's ranks."""
        nodes = self.daemons[-1].status()["nodes"]
        own = (each for node in nodes for each in node["stages"] if each["model"] == self.model)
        return [each for each in own if not each["pipeline"].startswith(SPARE_PREFIX)]

    def kv_tokens(self) -> int:
        return int(min(each["capabilities"]["kv_tokens"] for each in self.reports()))

    def restart(self, memory: float = MEMORY) -> None:
        for daemon in self.daemons:
            daemon.keep_port()
        for daemon in self.daemons:
            daemon.process.terminate()
        for daemon in self.daemons:
            daemon.process.wait(DEADLINE_S)
        for daemon in self.daemons:
            daemon.start("--memory", str(self.layout.devices * memory))
        self.wait()

    def wait(self, condition: Callable[[Status], Any] = lambda _: True) -> Status:
        """Wait until the model is served in its layout, and the condition holds for it."""

        def holds(status: Status) -> bool:
            own = [model for model in status["models"] if model["name"] == self.model]
            lines = pipelines({"models": own})
            ranks = [tuple(len(stage["ranks"]) or 1 for stage in line) for line in lines]
            ready = all(stage["state"] == "ready" for line in lines for stage in line)
            settled = ranks == [self.layout.ranks] and ready and not own[0]["retiring"]
            return settled and condition(own[0])

        return self.daemons[-1].wait_status(holds, f"{self.model} is served by {self.layout}")


def cached(response: Any) -> int:
    return int(response["usage"]["prompt_tokens_details"]["cached_tokens"])


def logprobs(client: Client) -> Any:
    return client.complete(text(0, 150), echo=True)


def seeded_samples(client: Client) -> Any:
    sampling = {"temperature": 1, "top_p": 0.9, "top_k": 50, "repetition_penalty": 1.2}
    response = client.complete(text(1, 70), n=3, seed=7, logit_bias={"65": 2}, **sampling)
    assert len({choice["text"] for choice in response["choices"]}) == 3
    return response


def structured_output(client: Client) -> Any:
    form = {"type": "json_schema", "json_schema": {"name": "weather", "schema": SCHEMA}}
    response = client.chat("Where?", response_format=form, logprobs=True)
    assert json.loads(response["choices"][0]["message"]["content"]).keys() == {"city", "warm"}
    return response


def tools(client: Client) -> Any:
    tool = {"type": "function", "function": {"name": "weather", "parameters": SCHEMA}}
    named = {"type": "function", "function": {"name": "weather"}}
    response = client.chat("Where?", tools=[tool], tool_choice=named, parallel_tool_calls=False)
    assert response["choices"][0]["finish_reason"] == "tool_calls", response
    (call,) = response["choices"][0]["message"]["tool_calls"]
    return call["function"]


def embeddings(client: Client) -> Any:
    return client.post("embeddings", input=["One.", "Two, and longer. " * 9])["data"]


def images(client: Client) -> Any:
    files = (base64.b64encode(noise_png(56, 32 + 16 * n, n)).decode() for n in range(2))
    parts = [
        {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{f}"}} for f in files
    ]
    content = [*parts, {"type": "text", "text": "What differs? " * 9}]
    first, second = (client.chat(content, logprobs=True, **GREEDY) for _ in range(2))
    assert cached(second) > cached(first), "no prefix hit"
    return first, second


def long_prompt(client: Client) -> Any:
    prompt = text(2, LONG_PROMPT)
    first, second = client.complete(prompt), client.complete(prompt + text(3, 20))
    assert cached(second) > LONG_PROMPT - 200, "no prefix hit"
    return first, second


def many_at_once(client: Client) -> Any:
    """Beside them, other clients leave in the middle of a prompt or of an answer."""

    def leave(seed: int) -> None:
        body = GREEDY | {"prompt": text(seed, 9 * seed), "max_tokens": 400, "stream": True}
        url = f"{client.daemons[-1].url}/v1/completions"
        with httpx.stream("POST", url, json=body, **HTTP) as response:
            next(response.raise_for_status().iter_lines())

    with ThreadPoolExecutor(24) as threads:
        leaving = [threads.submit(leave, seed) for seed in range(40, 44)]
        answers = [threads.submit(client.complete, text(n, 13 * n)) for n in range(4, 20)]
        vectors = threads.submit(embeddings, client)
    for each in leaving:
        each.result()
    client.daemons[0].wait_status(
        lambda status: not any(node["running"] for node in status["nodes"]), "all have ended"
    )
    return [answer.result() for answer in answers], vectors.result()


def prompt_lookup(client: Client) -> Any:
    """With only two tokens to choose from, some guesses are right and some wrong."""
    prompt = [65 + token % 2 for token in text(20, 90)]
    bias = {"65": 100, "66": 100}
    return client.complete(prompt, logit_bias=bias, temperature=0.5, seed=1, max_tokens=30)


def resized_cache(client: Client) -> Any:
    """The cache has room for `MAX_RUNNING` contexts at most, so it shrinks while requests run."""

    def set_context(context: str, *, small: bool) -> None:
        client.pxd("set", client.model, "--no-wait", "--context", context)
        client.wait(lambda _: (client.kv_tokens() < limit) == small)

    limit = 2 * MAX_RUNNING * 256  # with blocks for checkpoints of state
    assert client.kv_tokens() > limit
    with ThreadPoolExecutor(3) as threads:
        answers = threads.map(lambda n: client.complete(text(n, 9), max_tokens=60), range(22, 25))
        set_context("256", small=True)
        meanwhile = client.complete(text(22, 9), max_tokens=20)
        set_context("auto", small=False)
        return [*answers], meanwhile, client.complete(text(0, 150))


def offloaded_prefix(client: Client) -> Any:
    prompt = text(25, 400)
    first = client.complete(prompt)
    client.restart()
    second = client.complete(prompt)
    assert cached(second) >= 320, f"only {cached(second)} tokens have outlived the restart"
    return first, second


def preemption(client: Client) -> Any:
    """The nodes start again with hardly more memory than the shortest context takes."""
    memory = MEMORY
    # More than once, if a spare has left its memory to the cache.
    while client.layout != ONE_NODE and client.kv_tokens() > 2 * TIGHT_TOKENS:
        report = min(client.reports(), key=lambda each: each["asked"]["kv_bytes"])
        memory -= (
            report["asked"]["kv_bytes"]
            * (1 - TIGHT_TOKENS / report["capabilities"]["kv_tokens"])
            / (1 << 30)
        )
        client.restart(memory)
    with ThreadPoolExecutor(16) as threads:
        return [*threads.map(lambda n: client.complete(text(n, 50), max_tokens=220), range(50, 66))]


def kv_in_8_bits(client: Client) -> Any:
    before = {each["pipeline"] for each in client.reports()}
    client.pxd("set", client.model, "--kv-bits", "8")
    client.wait(lambda _: before.isdisjoint(each["pipeline"] for each in client.reports()))
    response = client.complete(text(26, 150), echo=True, max_tokens=1, logprobs=0)
    return response["choices"][0]["logprobs"]["token_logprobs"][:-1]


def lora(client: Client) -> Any:
    adapter = client.path.with_name("adapted")
    client.pxd("pull", str(client.path), "--adapter", str(adapter))
    client.pxd("pin", adapter.name, "--only")
    client.model = adapter.name
    client.wait()
    return client.complete(text(0, 150))


FEATURES = {
    feature.__name__: feature
    for feature in (
        *(logprobs, seeded_samples, structured_output, tools, embeddings, images, prompt_lookup),
        *(long_prompt, many_at_once, resized_cache, preemption, offloaded_prefix),
        *(kv_in_8_bits, lora),
    )
}
TOLERANCES = {"kv_in_8_bits": 0.05}
"""A value that is rounded otherwise changes by a step of 8 bits."""


def difference(found: Any, wanted: Any) -> float:
    """The max difference of the floats in two responses. Raises `AssertionError` if anything else
    differs that does not depend on the moment."""
    if isinstance(wanted, float):
        return abs(float(found) - wanted)
    if isinstance(wanted, dict):
        assert found.keys() == wanted.keys(), f"{[*found]} instead of {[*wanted]}"
        keys = wanted.keys() - {"id", "created", "system_fingerprint", "prompt_tokens_details"}
        return max((difference(found[key], wanted[key]) for key in keys), default=0)
    if isinstance(wanted, list | tuple):
        assert len(found) == len(wanted), f"{len(found)} items instead of {len(wanted)}"
        return max(map(difference, found, wanted), default=0)
    assert found == wanted, f"{found!r} instead of {wanted!r}"
    return 0


def make_models(family: str, directory: Path) -> Path:
    """Returns the model's path. Its adapter is beside it."""
    path = make_vision_model(family, directory / "model", **SIZES)
    name = "base_model.model.model.language_model.layers.5.self_attn.o_proj.lora_{}.weight"
    shapes = {name.format("A"): (RANK, 4 * SIZES["head_dim"]), name.format("B"): (64, RANK)}
    write_peft(directory / "adapted", shapes, target_modules=["o_proj"])
    return path


def answers(path: Path, layout: Layout, features: Sequence[str]) -> Iterator[tuple[str, Any]]:
    """Start a cluster, and ask it for each feature."""
    options = ["--executor", "mlx", "--model", str(path), "--tp", str(layout.ranks[0])]
    options += ["--devices", ",".join(["cpu"] * layout.devices)] if layout.devices > 1 else []
    options += ["--memory", str(layout.devices * MEMORY), "--kv-offload", "256M"]
    options += ["--speculate", "on", *layout.options]
    root = Path(tempfile.mkdtemp(dir=path.parent))
    with cluster(root, NAMES[: layout.nodes], *options, serving=False) as daemons:
        client = Client(daemons, layout, path)
        client.wait()
        for name in features:
            answer = FEATURES[name](client)
            breaks = sum(report["breaks"] + report["restarts"] for report in client.reports())
            said = [line for d in daemons for line in d.log.splitlines() if " broke" in line]
            assert not breaks, f"a group broke during {name}: {said}"
            yield name, answer


def check(path: Path, layout: Layout, wanted: dict[str, Any]) -> Iterator[tuple[str, float]]:
    """Each feature's difference from `wanted`. Raises `AssertionError` if it is too large."""
    for name, answer in answers(path, layout, [*wanted]):
        error = difference(answer, wanted[name])
        assert error < TOLERANCES.get(name, TOLERANCE), f"{name} is off by {error:.0e}"
        yield name, error


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.e2e.group_features")
    parser.add_argument("layouts", nargs="*", metavar="LAYOUT", help=", ".join(LAYOUTS))
    parser.add_argument("--model", choices=FAMILIES, action="append")
    parser.add_argument("--feature", choices=FEATURES, action="append")
    given = parser.parse_args()
    if unknown := {*given.layouts} - LAYOUTS.keys():
        parser.error(f"no such layout: {', '.join(unknown)}")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    right = True
    for family in given.model or FAMILIES:
        with tempfile.TemporaryDirectory(prefix="pxd-groups-") as directory:
            path = make_models(family, Path(directory))
            wanted = dict(answers(path, ONE_NODE, given.feature or [*FEATURES]))
            for name in given.layouts or LAYOUTS:
                print(f"{family}, {name}:", end=" ", flush=True)
                try:
                    for feature, error in check(path, LAYOUTS[name], wanted):
                        print(f"{feature} {error:.0e},", end=" ", flush=True)
                    print("ok")
                except AssertionError as error:
                    print(f"FAILED: {error}")
                    right = False
    return not right


if __name__ == "__main__":
    sys.exit(main())

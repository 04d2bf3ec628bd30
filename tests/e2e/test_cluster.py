"""The acceptance of the walking skeleton: real processes, sockets, signals and a real model."""

import itertools
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import openai
import psutil
import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from tests.checks.fault_injection.bad_clients import DisconnectingClients, SlowReaders
from tests.support.processes import wait_ended

from .daemons import (
    DEADLINE_S,
    Daemon,
    all_hold,
    cluster,
    own_stages,
    pipelines,
)

NAMES = ("anna", "ben", "carl")
# The model has 8 layers and would fit on one node, which leaves nothing to split.
OVER_THREE = ("--max-layers", "3")
FACTS = {
    "What is 17 + 25?": "42",
    "What is the capital of Norway?": "Oslo",
    "Sort 5 2 9 1.": "1 2 5 9",
    "What day comes after Monday?": "Tuesday",
    "Which month comes after June?": "July",
    "What is 7 * 8?": "56",
    "Spell table.": "T A B L E",
    "What is 12 + 7?": "19",
}


def stream_text(daemon: Daemon, question: str, **options: Any) -> Iterator[str]:
    """The pieces of a greedy answer, as the openai client gets them."""
    client = openai.OpenAI(base_url=f"{daemon.url}/v1", api_key="none")
    stream = client.chat.completions.create(
        model=daemon.status()["default_model"],
        extra_body=options,
        messages=[{"role": "user", "content": question}],
        temperature=0,
        stream=True,
    )
    for chunk in stream:
        yield chunk.choices[0].delta.content or ""


@pytest.fixture(scope="module", params=[pytest.param("llama.cpp", marks=pytest.mark.slow), "mlx"])
def demo(request: pytest.FixtureRequest) -> str:
    return request.getfixturevalue("demo_gguf") if request.param == "llama.cpp" else "demo"


@pytest.fixture(scope="module")
def three(demo: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    with cluster(tmp_path_factory.mktemp("three"), NAMES, *OVER_THREE, demo=demo) as daemons:
        yield daemons


def test_every_node_shows_the_same_cluster(three: list[Daemon]) -> None:
    statuses = [daemon.status() for daemon in three]
    assert len({status["self"] for status in statuses}) == 3
    for status in statuses:
        assert status["leader"] == statuses[0]["leader"] is not None
        assert status["epoch"] == statuses[0]["epoch"]
        assert {node["name"] for node in status["nodes"]} == set(NAMES)
        assert {node["state"] for node in status["nodes"]} == {"alive"}
        ranges = own_stages(status)
        assert ranges[0][0] == 0
        assert ranges[-1][1] == status["models"][0]["layers"]
        assert all(a[1] == b[0] for a, b in itertools.pairwise(ranges))


def check_plan(daemon: Daemon) -> None:
    """Every pipeline has its metrics, and no node comes to another plan than the leader."""
    shown = daemon.pxd("status", "--json")
    assert shown.returncode == 0, shown.stderr
    status = json.loads(shown.stdout)
    assert [node["problem"] for node in status["nodes"]] == [""] * len(status["nodes"])
    [model] = status["models"]
    assert len(model["metrics"]) == len(model["pipelines"])


def test_the_same_answer_at_every_node(three: list[Daemon]) -> None:
    for question, fact in list(FACTS.items())[:3]:
        assert [daemon.answer(question) for daemon in three] == [fact] * 3
    for daemon in three:
        check_plan(daemon)


@pytest.mark.slow
def test_bench_traces_all_stages_from_any_node(three: list[Daemon], tmp_path: Path) -> None:
    file = tmp_path / "trace.json"
    load = "--streams", "2", "--requests", "2", "--prompt-tokens", "60", "--output-tokens", "5"
    done = three[2].pxd("bench", *load, "--trace", str(file), "--json")
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    [pipeline] = result["trace"]["pipelines"]
    assert [part["kind"] for part in pipeline["parts"]] == ["stage"] * 3 + ["link"] * 3
    assert not result["trace"]["notes"]
    assert [(queue["kind"], queue["requests"]) for queue in result["trace"]["queues"]] == [
        ("pipeline", 2)
    ]
    prefill_by_track = Counter[int]()
    for event in json.loads(file.read_text())["traceEvents"]:
        prefill_by_track[event.get("tid")] += event["args"].get("prefill_tokens", 0)
    # The last token of each prompt may run alone, which is a decode to the engine.
    expected = pytest.approx(result["loads"][0]["prompt_tokens"], abs=2)
    assert [*(+prefill_by_track).values()] == [expected] * 3


@pytest.mark.slow
def test_trace_reports_the_time_behind_a_keys_limit(
    three: list[Daemon], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    created = three[2].pxd("key", "create", "tracer", "--parallel", "1", "--json")
    monkeypatch.setitem(three[2]._environment, "PXD_API_KEY", json.loads(created.stdout)["key"])
    load = "--streams", "3", "--requests", "3", "--prompt-tokens", "20", "--output-tokens", "20"
    done = three[2].pxd("bench", *load, "--trace", str(tmp_path / "trace.json"))
    assert "for an API key's limit" in done.stdout, done.stderr
    assert three[2].pxd("key", "revoke", "tracer").returncode == 0


def test_embeddings_count_as_neither_truncated_nor_generated(
    three: list[Daemon], demo: str
) -> None:
    if demo != "demo":
        pytest.skip("a chat model in GGUF gives no embeddings")

    def scrape() -> Counter[str]:
        families = text_string_to_metric_families(httpx.get(f"{three[0].url}/metrics").text)
        return Counter(
            {
                sample.labels.get("finished_reason", sample.name): sample.value
                for family in families
                for sample in family.samples
                if sample.name in ("vllm:request_success_total", "vllm:generation_tokens_total")
            }
        )

    before = scrape()
    body = {"input": ["one", "two"]}
    httpx.post(f"{three[0].url}/v1/embeddings", json=body, timeout=DEADLINE_S).raise_for_status()
    assert scrape() - before == {"stop": 2}


def test_eight_concurrent_streams_across_nodes_complete_correctly(three: list[Daemon]) -> None:
    def stream(item: tuple[int, str]) -> str:
        number, question = item
        return "".join(stream_text(three[number % 3], question))

    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(stream, enumerate(FACTS))) == list(FACTS.values())


@pytest.mark.slow
def test_seeded_sampling_is_the_same_everywhere(three: list[Daemon]) -> None:
    options = {"temperature": 1.5, "top_p": 1, "min_p": 0, "seed": 7, "max_tokens": 30}
    answers = {daemon.answer("Say the alphabet.", **options) for daemon in three}
    assert len(answers) == 1
    others = {three[0].answer("Say the alphabet.", **{**options, "seed": s}) for s in range(5)}
    assert len(others) > 1


def test_a_second_daemon_on_the_same_data_directory_is_refused(three: list[Daemon]) -> None:
    second = three[0].pxd("start", "--no-mdns")
    assert second.returncode == 1
    assert "already running" in second.stderr
    assert "Traceback" not in second.stderr


def all_given_back(status: dict[str, Any]) -> bool:
    """No request is left, and no KV block of one, neither at a head nor at a stage."""
    blocks = [kv for model in status["models"] for kv in model["kv"]]
    held = [stage["num_held_blocks"] for node in status["nodes"] for stage in node["stages"]]
    requests = [node["running"] + node["waiting"] for node in status["nodes"]]
    return all(kv["free"] == kv["total"] > 0 for kv in blocks) and not any(held + requests)


@pytest.mark.slow
def test_disconnecting_and_slow_clients_leak_no_requests_or_kv_blocks(three: list[Daemon]) -> None:
    addresses = [daemon.url.removeprefix("http://") for daemon in three]
    disconnecting, slow_readers = (
        DisconnectingClients(addresses, 150, seed=1),
        SlowReaders(addresses, 150),
    )

    async def abuse() -> None:
        held = False
        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(disconnecting.run, number)
                nursery.start_soon(slow_readers.run, number)
            while disconnecting.left.total() < 12 or not held:
                held |= not all_given_back(await trio.to_thread.run_sync(three[0].status))
            disconnecting.over.set()
            slow_readers.over.set()

    trio.run(abuse)
    with ThreadPoolExecutor(24) as pool:
        answers = pool.map(lambda n: three[n % 3].answer("What is 17 + 25?"), range(24))
        assert set(answers) == {"42"}
    for daemon in three:
        daemon.wait_status(all_given_back, "all is given back")


@pytest.mark.slow
def test_a_killed_executor_is_restarted(three: list[Daemon]) -> None:
    for daemon in three:
        [executor] = daemon.executors()
        executor.kill()
        assert daemon.answer("What is 17 + 25?") == "42"
        daemon.wait_status(
            lambda status, daemon=daemon: any(
                stage["num_restarts"] > 0 and stage["state"] == "ready"
                for node in status["nodes"]
                if node["name"] == daemon.name
                for stage in node["stages"]
            ),
            "the restart is reported",
        )
        assert daemon.executors()[0].pid != executor.pid


def check_answer_outlives(asked: Daemon, kill: Callable[[], None]) -> None:
    """`kill` interrupts a stream at `asked`, which goes on with the right text."""

    def num_resumed(status: dict[str, Any]) -> int:
        [own] = (node for node in status["nodes"] if node["name"] == asked.name)
        return own["resumed_answers"]

    undisturbed = asked.answer("Count from 1 to 20.")
    before = num_resumed(asked.status())
    # Without `min_tokens`, the answer could be complete before the kill.
    pieces = stream_text(asked, "Count from 1 to 20.", min_tokens=150, max_tokens=150)
    text = "".join(itertools.islice(pieces, 4))
    kill()
    text += "".join(pieces)
    assert text.startswith(undisturbed)
    asked.wait_status(lambda status: num_resumed(status) > before, "the answer was resumed")


@pytest.mark.slow
def test_stream_resumes_after_an_executor_is_killed(three: list[Daemon]) -> None:
    [executor] = three[2].executors()
    check_answer_outlives(three[1], executor.kill)


def check_kill_in_the_middle(asked: Daemon, victim: Daemon) -> None:
    """A stream at `asked` goes on, and right, when `victim` dies; so do the victim's executors."""
    children = victim.children()
    assert children
    check_answer_outlives(asked, victim.process.kill)
    victim.process.wait()
    assert wait_ended(children, DEADLINE_S) == []


def holder(daemons: list[Daemon], stage: dict[str, Any]) -> Daemon:
    return next(daemon for daemon in daemons if daemon.id == stage["node"])


@pytest.mark.slow
def test_stream_survives_a_killed_node_whose_executors_then_exit(
    three: list[Daemon], tmp_path: Path
) -> None:
    dora = Daemon(tmp_path, "dora", *OVER_THREE, join=three[0].ticket())
    daemons = [*three, dora]
    try:
        for daemon in daemons:
            daemon.wait_status(
                lambda status: status["models"] and status["models"][0]["standby"],
                "a fourth node stands by",
            )
        [line] = pipelines(daemons[0].status())
        assert len(line) >= 3
        victim = holder(daemons, line[1])
        others = [daemon for daemon in daemons if daemon is not victim]
        check_kill_in_the_middle(others[0], victim)
        for daemon in others:
            daemon.wait_status(all_hold(3), "the three others serve")
            assert daemon.answer("What is 17 + 25?") == "42"
    finally:
        dora.end()


@pytest.mark.extended
def test_spare_replaces_a_killed_node_without_restarting_executors(
    demo: str, tmp_path: Path
) -> None:
    """Two slow nodes hold the same layer, which only one of them is needed for."""
    slow = ("--max-layers", "1")
    with cluster(
        tmp_path, NAMES[:1], "--max-layers", "7", serving=False, replicated=True, demo=demo
    ) as daemons:
        anna, ticket = daemons[0], daemons[0].ticket()
        daemons += [Daemon(tmp_path, n, *slow, join=ticket, slower=1000) for n in NAMES[1:]]
        for daemon in daemons:
            status = daemon.wait_status(all_hold(3), "two serve and one is a spare")
        [line], [spare] = pipelines(status), status["models"][0]["spares"]
        victim = next(holder(daemons, stage) for stage in line if stage["node"] != anna.id)
        survivors = [anna, holder(daemons, spare)]
        assert victim not in survivors
        kept = [daemon.executors() for daemon in survivors]

        check_kill_in_the_middle(anna, victim)
        for daemon in survivors:
            daemon.wait_status(all_hold(2), "the spare stands in")
            assert daemon.answer("What is 17 + 25?") == "42"
        after = pipelines(anna.status())[0]
        lost = (spare["start"], spare["end"])
        assert spare["node"] in [s["node"] for s in after if (s["start"], s["end"]) == lost]
        assert [daemon.executors() for daemon in survivors] == kept


@pytest.mark.extended
def test_replicas_serve_the_whole_model_and_fail_over_mid_stream(demo: str, tmp_path: Path) -> None:
    with cluster(tmp_path, NAMES, replicated=True, demo=demo) as daemons:
        lines = pipelines(daemons[0].status())
        assert [[(stage["start"], stage["end"]) for stage in line] for line in lines] == [
            [(0, 8)]
        ] * 3
        assert len({line[0]["node"] for line in lines}) == 3
        for daemon in daemons:
            assert daemon.answer("What is 17 + 25?") == "42"
        daemons[0].wait_status(
            lambda status: all(node["running"] == 0 for node in status["nodes"]), "all are idle"
        )
        check_plan(daemons[0])
        # Idle pipelines take turns, and the stream will be its node's third request.
        victim = holder(daemons, lines[2][0])
        others = [daemon for daemon in daemons if daemon is not victim]
        kept = [daemon.executors() for daemon in others]
        check_kill_in_the_middle(others[0], victim)
        for daemon in others:
            daemon.wait_status(all_hold(2), "the two others serve")
            assert daemon.answer("What is 17 + 25?") == "42"
        assert [daemon.executors() for daemon in others] == kept


@pytest.mark.slow
def test_list_shows_models_without_starting_a_stopped_daemon(
    demo_gguf: str, tmp_path: Path
) -> None:
    with cluster(tmp_path, NAMES[:1], demo=demo_gguf) as [anna]:
        assert anna.pxd("stop").returncode == 0
        assert re.search(r"tiny-demo +\d.* MiB", anna.pxd("list").stdout)
        assert "pxd is not running" in anna.pxd("status").stderr


@pytest.mark.slow
@pytest.mark.usefixtures("cold_start")
def test_a_node_that_has_just_started_answers_with_demo_on_demand(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path, "anna", pins_demo=False)
    try:
        assert httpx.get(f"{daemon.url}/cluster/planning", timeout=DEADLINE_S).status_code == 200
        assert daemon.answer("What is 17 + 25?") == "42"
        assert [(m["name"], m["on_demand"]) for m in daemon.status()["models"]] == [("demo", True)]
        # No process carries PyTorch along. What one has mapped shows on Linux only.
        if psutil.LINUX:
            mapped = list_mapped_files(daemon)
            assert any("mlx" in name for name in mapped), "the executor was not examined"
            assert not any("torch" in name for name in mapped)
    finally:
        daemon.end()


def list_mapped_files(daemon: Daemon) -> set[str]:
    """Return the names of the files that the daemon and its children have mapped."""
    maps = psutil.Process(daemon.process.pid).memory_maps()
    for child in daemon.children():
        # Some end at once, such as a sleep inhibitor that the system refuses.
        with suppress(psutil.NoSuchProcess):
            maps += child.memory_maps()
    return {Path(each.path).name for each in maps}

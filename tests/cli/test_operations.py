"""`pxd drain`, `pxd resume` and the commands for models, against a served fake daemon."""

import json
import re
import threading
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from pxd.admin.operations.drain import Drain
from pxd.api_types.operations import ModelDrainCost
from pxd.api_types.status import ClusterStatus, ModelView, SpareView
from pxd.api_types.stored import DownloadView, PulledModelView, StoredCopy, StoredModel
from pxd.cli import progress
from pxd.cli.commands.cluster.drain import _drain_progress
from pxd.cli.http_client import Client
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_names import join_adapter
from pxd.model_options import ModelOptions
from pxd.models.catalog import candidate_repositories
from tests.api.fakes import PEERS, LiveServer, node, pipeline, serving_status, stage

from .tools import pxd, write_daemon_file


@pytest.fixture(autouse=True)
def instance(server: LiveServer, default_instance: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "GIVE_UP_AFTER_S", 0.0)
    write_daemon_file(default_instance, server.url)


def show(server: LiveServer, *nodes: object, models: list[ModelView] | None = None) -> None:
    status = serving_status()
    server.daemon.cluster = msgspec.structs.replace(
        status,
        nodes=list(nodes) or status.nodes,
        models=status.models if models is None else models,
    )


def model(name: str, state: str, reason: str = "", **more: object) -> ModelView:
    fields: dict[str, object] = {"layers": 8, "pipelines": []}
    if "missing" in reason or "no room" in reason:
        fields["cause"] = "no-memory"
        state = "no_memory" if state == "waiting" else state
    return ModelView(name=name, state=state, reason=reason, **(fields | more))  # type: ignore[arg-type]


@pytest.fixture
def unfinished(monkeypatch: pytest.MonkeyPatch) -> list[ClusterStatus]:
    """Statuses that a command gets, one for each poll, before it gets the daemon's."""
    statuses: list[ClusterStatus] = []
    fetch = Client.status
    monkeypatch.setattr(progress, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(Client, "status", lambda self: statuses.pop() if statuses else fetch(self))
    return statuses


def test_drain_waits_until_the_node_holds_no_layers(
    server: LiveServer, unfinished: list[ClusterStatus]
) -> None:
    show(server, node("anna", stage(0, 4)), node("ben", stage(4, 8), drained=True))
    unfinished += [server.daemon.cluster] * 5
    nodes = node("anna", stage(0, 8)), node("ben", drained=True)
    show(server, *nodes, models=[model("demo", "serving", pipelines=[pipeline(("anna", 0, 8))])])
    done = pxd("drain", "ben")
    assert done.exit_code == 0, done.stderr
    assert not unfinished
    assert "`pxd resume ben` undoes that" in done.stdout
    assert "safe to stop it" in done.stdout
    assert server.daemon.drains.drained
    assert "is back in service" in pxd("resume", "ben").stdout
    assert "was not drained" in pxd("resume", "ben").stdout


def test_drain_waits_while_the_plan_still_includes_the_node() -> None:
    drained = node("ben", drained=True)
    for changes in (
        {"pipelines": [pipeline(("ben", 0, 8))]},
        {"retiring": [pipeline(("ben", 0, 8))]},
        {"spares": [SpareView(node=PEERS["ben"], start=0, end=4)]},
    ):
        status = msgspec.structs.replace(
            serving_status(), nodes=[drained], models=[model("demo", "serving", **changes)]
        )
        assert _drain_progress(status, PEERS["ben"]) == "waiting for a plan without it"


def test_refused_drain_changes_nothing_and_says_what_force_costs(server: LiveServer) -> None:
    drains = server.daemon.drains
    shrinks = ModelDrainCost(
        name="demo", outcome="moves", machines=["anna"], old_context=8192, new_context=4736
    )
    drains.cost = msgspec.structs.replace(drains.cost, models=[shrinks], blocked_by=["demo"])
    for options in ((), ("--no-wait",), ("--json",)):
        done = pxd("drain", "ben", *options)
        assert (done.exit_code, done.stdout, drains.drained) == (1, "", False)
        for words in ("nothing has changed", "from 8,192 to about 4,736", "pxd drain --force ben"):
            assert words in done.stderr
    forced = pxd("drain", "--force", "--no-wait", "ben").stdout
    assert forced.index("4,736") < forced.index("ben is drained")


def test_drain_that_gets_stuck_is_undone(
    server: LiveServer, unfinished: list[ClusterStatus]
) -> None:
    unfinished.append(server.daemon.cluster)
    placement = pipeline(("anna", 0, 4), ("ben", 4, 8))
    needed = model("demo", "serving", shortage="1.2 GiB are missing", retiring=[placement])
    show(server, node("ben", stage(4, 8), drained=True, drain_blocked_by=["demo"]), models=[needed])
    done = pxd("drain", "ben")
    assert (done.exit_code, server.daemon.drains.drained) == (1, False)
    for words in ("1.2 GiB are missing", "ben is back in service", "pxd drain --force ben"):
        assert words in done.stderr


def test_drain_force_for_a_duration_prints_end_time_and_lost_models(server: LiveServer) -> None:
    stopped = model("demo", "waiting", "1.2 GiB are missing")
    show(server, node("ben", drained=True, drain_forced=True), models=[stopped])
    done = pxd("drain", "--force", "--for", "2h")
    assert server.daemon.drains.asked == (None, Drain(True, force=True, seconds=7200))
    assert re.search(r"ben is drained until .*\d\d:\d\d; `pxd resume` undoes", done.stdout)
    assert "Without it, demo cannot be loaded" in done.stdout
    assert pxd("drain", "--for", "0").exit_code == 2


def test_drain_of_an_unknown_machine_exits_1() -> None:
    done = pxd("drain", "nobody")
    assert (done.exit_code, done.stdout) == (1, "")
    assert "no such machine" in done.stderr


def test_drain_pin_and_list_support_json_output(server: LiveServer) -> None:
    drained = json.loads(pxd("drain", "--no-wait", "--json", "ben").stdout)
    assert drained == {
        "node": {"id": PEERS["ben"], "name": "ben"},
        "drained": True,
        "changed": True,
        "forced": False,
        "until": None,
    }
    used = json.loads(pxd("pin", "--no-wait", "--json", "other").stdout)
    assert used["names"] == ["demo", "other"]
    listed = json.loads(pxd("list", "--json").stdout)
    assert [each["name"] for each in listed["models"]] == ["demo"]


def test_pin_waits_until_the_model_is_loaded(
    server: LiveServer, unfinished: list[ClusterStatus]
) -> None:
    show(server, models=[*serving_status().models, model("other", "loading")])
    unfinished += [msgspec.structs.replace(server.daemon.cluster, pinned=("demo", "other"))] * 5
    served = model("other", "serving", pipelines=[pipeline(("anna", 0, 8))])
    show(server, models=[*serving_status().models, served])
    done = pxd("pin", "other")
    assert done.exit_code == 0, done.stderr
    assert not unfinished
    assert "Pinned other. Also pinned: demo." in done.stdout
    assert "other is loaded" in done.stdout


def test_pin_says_why_a_model_is_not_served(server: LiveServer) -> None:
    crowded = model("other", "waiting", "there is no room for it alongside demo")
    show(server, models=[*serving_status().models, crowded])
    done = pxd("pin", "other")
    assert done.exit_code == 1
    assert "no room for it alongside demo" in done.stderr
    assert "other stays pinned" in done.stderr
    assert "`pxd stop other`" in done.stderr
    assert "no such model" in pxd("pin", "nonsense").stderr
    assert pxd("pin", "./nowhere").exit_code == 2


@pytest.mark.parametrize(
    ("given", "tokens"), [("2k", 2048), ("1000", 1000), ("auto", 0), ("32", None), ("1.5k", None)]
)
def test_set_context_parses_valid_sizes_and_keeps_other_options(
    server: LiveServer, given: str, tokens: int | None
) -> None:
    pxd("set", "--no-wait", "demo", "--context", "500", "--kv-bits", "8")
    done = pxd("set", "--no-wait", "demo", "--context", given)
    assert done.exit_code == (2 if tokens is None else 0)
    expected = ModelOptions(context=500 if tokens is None else tokens, kv_bits=8)
    assert server.daemon.model_settings.table.for_model("demo").options == expected


def test_pin_and_status_show_the_context_and_why_it_is_short(server: LiveServer) -> None:
    short = {"context": 4096, "context_note": "Add a machine.", "context_warning": True}
    served = model("other", "serving", pipelines=[pipeline(("anna", 0, 8))], **short)
    show(server, models=[served])
    last = ["Warning: Add a machine.", "other is loaded with 4,096 tokens of context."]
    assert pxd("pin", "other").stdout.splitlines()[-2:] == last
    listed = pxd("status").stdout
    assert "4,096 tokens of context" in listed
    assert "! Add a machine." in listed
    wanted = {"name": "demo", "context": 512, "options": ModelOptions(context=1024)}
    show(server, models=[msgspec.structs.replace(served, **wanted)])
    done = pxd("set", "demo", "--context", "1k")
    assert (done.exit_code, "did not get the requested context" in done.stderr) == (1, True)


def test_set_fails_if_a_served_model_cannot_have_the_context(server: LiveServer) -> None:
    short = model("demo", "serving", "2 GiB are missing", retiring=[pipeline(("anna", 0, 8))])
    show(server, models=[msgspec.structs.replace(short, options=ModelOptions(context=2048))])
    done = pxd("set", "demo", "--context", "2k")
    assert done.exit_code == 1
    assert "2 GiB are missing" in done.stderr


def test_stop_waits_until_the_model_is_unloaded(
    server: LiveServer, unfinished: list[ClusterStatus]
) -> None:
    show(server, models=[model("demo", "stopping")])
    unfinished += [server.daemon.cluster] * 5
    show(server, models=[])
    done = pxd("stop", "demo")
    assert done.exit_code == 0, done.stderr
    assert not unfinished
    assert done.stdout == "Unloaded demo. It is no longer pinned.\n"


def test_stop_with_the_name_of_a_machine_says_where_to_run_it(server: LiveServer) -> None:
    show(server, node("anna"), msgspec.structs.replace(node("ben"), name="unheard-of"))
    done = pxd("stop", "unheard-of")
    assert done.exit_code == 1
    assert "unheard-of is a machine" in done.stderr


def test_unpin_leaves_the_model_loaded(server: LiveServer) -> None:
    assert "Unpinned demo" in pxd("unpin", "demo").stdout
    assert "demo is not pinned" in pxd("unpin", "demo").stdout
    assert server.daemon.loader.calls == [{"keep": "demo"}]


def test_status_shows_active_and_retiring_pipelines(server: LiveServer) -> None:
    going = model("other", "stopping", retiring=[pipeline(("carl", 0, 8))])
    show(server, models=[*serving_status().models, going])
    lines = pxd("status").stdout
    assert "anna 1–3" in lines
    assert "retiring: carl 1–8" in lines
    assert "unloading" in lines


def test_status_marks_drained_nodes(server: LiveServer) -> None:
    show(server, node("anna", stage(0, 8)), node("ben", drained=True))
    assert "drained" in pxd("status").stdout
    assert json.loads(pxd("status", "--json").stdout)["nodes"][1]["drained"] is True


def added(server: LiveServer, **fields: object) -> None:
    view = PulledModelView(name="acme/other", **fields)  # type: ignore[arg-type]
    server.daemon.cluster = msgspec.structs.replace(serving_status(), added=[view])


def test_pull_waits_for_the_download_unless_no_wait_is_given(
    server: LiveServer, unfinished: list[ClusterStatus]
) -> None:
    added(server, state="fetching", progress=0.5)
    unfinished += [server.daemon.cluster] * 5
    added(server, state="here", progress=1.0)
    done = pxd("pull", "acme/other")
    assert done.exit_code == 0, done.stderr
    assert not unfinished
    assert server.daemon.models.names == ["acme/other"]
    assert "Pulled acme/other." in done.stdout
    assert "in the background" in pxd("pull", "--no-wait", "acme/other").stdout


@pytest.mark.parametrize(
    ("capability", "advice"),
    [("completion", "pxd run"), ("embedding", "/v1/embeddings"), ("rerank", "/v1/rerank")],
)
def test_pull_prints_a_usage_hint_for_the_models_capability(
    server: LiveServer, capability: str, advice: str
) -> None:
    added(server, state="here")
    stored = [StoredModel(name="acme/other", capabilities=[capability])]
    server.daemon.cluster = msgspec.structs.replace(server.daemon.cluster, stored=stored)
    output = pxd("pull", "acme/other").stdout
    assert advice in output
    assert ("Chat" in output) == (capability == "completion")


def test_failed_pull_prints_the_reason(server: LiveServer) -> None:
    added(server, state="failed", reason="no space left for acme/other")
    done = pxd("pull", "acme/other")
    assert done.exit_code == 1
    assert "cannot pull acme/other: no space left for acme/other" in done.stderr
    assert "no such model" in pxd("pull", "nonsense").stderr
    assert pxd("pull", "./nowhere").exit_code == 2


def test_a_model_is_pulled_with_an_adapter(server: LiveServer, tmp_path: Path) -> None:
    given = ("acme/other", "--adapter", str(tmp_path))
    assert pxd("pull", "--no-wait", *given).exit_code == 0
    assert "Pulling sql" in pxd("pull", "--no-wait", *given, "--name", "sql").stdout
    assert server.daemon.models.names[0] == join_adapter("acme/other", str(tmp_path))
    assert pxd("pull", "acme/other", "--name", "sql").exit_code == 2
    for missing in ("./nowhere", "nowhere"):
        assert pxd("pull", "acme/other", "--adapter", missing).exit_code == 2


def test_poll_in_background_prints_an_unchanged_status_once(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    polls, answered = 0, threading.Event()

    def status(_: Client) -> ClusterStatus:
        nonlocal polls
        polls += 1
        if polls == 3:
            answered.set()
        return msgspec.structs.replace(serving_status(), describing="other: taking its time")

    monkeypatch.setattr(Client, "status", status)
    monkeypatch.setattr(progress, "SPINNER_DELAY_S", 0.0)
    monkeypatch.setattr(progress, "POLL_INTERVAL_S", 0.0)

    with progress.poll_in_background(Client(None), lambda status: status.describing, quiet=False):
        assert answered.wait(60)
    assert capsys.readouterr().err == "  other: taking its time\n"


@pytest.mark.parametrize(
    ("is_terminal", "answer", "is_removed"),
    [(True, "y", True), (True, "", False), (False, "y", False)],
    ids=["confirmed", "declined", "script"],
)
def test_remove_asks_about_a_partial_name(
    server: LiveServer,
    monkeypatch: pytest.MonkeyPatch,
    is_terminal: bool,
    answer: str,
    is_removed: bool,
) -> None:
    stored = [StoredModel(name="smollm2:135m", source=candidate_repositories("smollm2")[0])]
    server.daemon.cluster = msgspec.structs.replace(server.daemon.cluster, stored=stored)
    terminal = Mock(isatty=lambda: is_terminal)
    monkeypatch.setattr("pxd.cli.commands.models.pull.sys", Mock(stdin=terminal))
    result = pxd("rm", "smollm2", stdin=f"{answer}\n")
    assert ("Remove smollm2:135m from all machines?" in result.stderr) == is_terminal
    assert ("smollm2:135m is removed" in result.stdout) == is_removed


def test_remove_says_what_is_freed_and_what_is_left(server: LiveServer) -> None:
    assert pxd("rm", "acme/other").stdout.splitlines() == [
        "acme/other is removed.",
        "Freed 3.0 GiB on ben.",
        "On ben, /hub/cache was kept: pxd did not put it there.",
    ]
    assert "is pinned" in pxd("rm", "needed").stderr
    assert json.loads(pxd("rm", "--json", "other").stdout)["model"] == "other"


def test_the_list_says_what_each_machine_stores(server: LiveServer) -> None:
    anna, ben = node("anna", free_disk=50 << 30), node("ben", free_disk=9 << 30)
    copies = [
        StoredCopy(node=anna.id, size=4 << 30, whole=True, external=4 << 30),
        StoredCopy(node=ben.id, size=1 << 30, whole=False),
    ]
    coming = DownloadView(
        node=ben.id, model="b", repository="a/b", done=1 << 30, total=3 << 30, bytes_per_s=1 << 26
    )
    server.daemon.cluster = msgspec.structs.replace(
        server.daemon.cluster,
        nodes=[anna, ben],
        models=[],
        stored=[StoredModel(name="a", size=4 << 30, complete=True, copies=copies)],
        downloads=[coming],
    )
    assert [" ".join(line.split()) for line in pxd("ls").stdout.splitlines() if line] == [
        "model state size stored on",
        "a on disk 4.0 GiB anna 4.0 GiB (used in place)",
        "ben 1.0 GiB (part)",
        "b downloading - -",
        "machine models free disk",
        "anna 4.0 GiB 50.0 GiB",
        "ben 1.0 GiB 9.0 GiB",
        "Files used in place are yours or another program's. pxd never deletes them.",
        "ben is downloading b: 1.0 of 3.0 GiB, 64 MiB/s, 32 s left",
    ]
    assert "No model is loaded" in pxd("ps").stdout


def test_ollama_style_commands_work_or_name_the_pxd_equivalent(server: LiveServer) -> None:
    assert "`pxd start`" in pxd("serve", "--verbose").stderr
    assert "`pxd set MODEL`" in pxd("show", "demo", "--parameters").stderr
    assert pxd("stop", "demo", "--now").exit_code == 0
    assert server.daemon.served_models.choice.names == ()
    assert pxd("run", "demo:latest", "Hi").exit_code == 0
    assert server.daemon.models.names == []
    added(server, state="here")
    assert pxd("run", "hf.co/acme/other", "Hi").stderr
    assert server.daemon.models.names == ["acme/other"]


def test_list_shows_the_reason_of_a_failed_pull(server: LiveServer) -> None:
    added(server, state="failed", progress=0.4, reason="no space left")
    assert "acme/other: no space left" in pxd("list").stdout
    added(server, state="here", progress=1.0)
    assert "no space left" not in pxd("list").stdout


def test_status_shows_loading_progress_and_the_source_peer(server: LiveServer) -> None:
    coming = stage(0, 8, state="loading", progress=0.25, reason="fetching from ben")
    show(server, node("anna", coming), node("ben"))
    shown = pxd("status").stdout
    assert "loading 25%" in shown
    assert "fetching from ben" in shown
    assert "PROBLEM" not in shown


@pytest.mark.parametrize(
    ("command", "undo"),
    [
        ("pin --only acme/new", "pxd stop acme/new && pxd pin demo && pxd pin acme/old"),
        ("pin acme/new", "pxd stop acme/new"),
        ("pull acme/new", "pxd pull acme/new --cancel"),
        ("stop demo", "pxd pin demo"),
        ("set demo --parallel 2", "pxd set demo --unset parallel"),
        ("drain", "pxd resume"),
    ],
)
def test_ctrl_c_while_waiting_exits_130_and_prints_the_undo_command(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch, command: str, undo: str
) -> None:
    server.daemon.served_models.choice = ModelChoice(("demo", "acme/old"))
    monkeypatch.setattr("pxd.cli.progress.poll_until_done", Mock(side_effect=KeyboardInterrupt))
    done = pxd(*command.split())
    assert done.exit_code == 130
    assert f"Undo it: `{undo}`" in done.stderr


@pytest.mark.parametrize("command", ["stop", "unpin"])
def test_stop_and_unpin_cancel_a_pending_pin_and_name_the_remaining_pins(
    server: LiveServer, command: str
) -> None:
    server.daemon.models.pulls = pulls = Mock(find=lambda _: None)
    assert "Still pinned: demo." in pxd(command, "acme/new").stdout
    pulls.cancel_lookups.assert_called_once_with("pin", "acme/new")

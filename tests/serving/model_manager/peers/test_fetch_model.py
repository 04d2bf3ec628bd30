"""Models that come from other nodes: what travels, and what goes wrong on the way."""

import errno
import itertools
import logging
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, Literal, get_args

import msgspec
import pytest
import trio
from trio.testing import MockClock

from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.store.chunks import CHUNK_BYTES, MissingData
from pxd.models.store.files_to_send import SharedFiles
from pxd.models.store.manifest import Manifest
from pxd.p2p.network import CallFailed, Method
from pxd.serving.model_manager.peers.fetch_chunks import STALL_TIMEOUT_S
from pxd.serving.model_manager.peers.protocol import (
    GET_DIGESTS,
    GET_MANIFEST,
    READ,
    DigestsRequest,
    DigestsResponse,
    FileRef,
    ManifestRequest,
    ReadRequest,
    ReadResponse,
)
from pxd.weights.safetensors import read_header
from pxd.wire import Weights
from tests.memory_network import MemoryNetwork
from tests.models.files import LAYER_KIB, flip, model_shapes, write_random, write_sharded
from tests.serving.model_manager.peers.members import MODEL, Members

pytestmark = pytest.mark.usefixtures("hub_cache")

LAYERS = 4
COMMIT = "snapshots/c0ffee"
"""As in the hub's cache: it stands for the weights, even where a disk has damaged them."""

LAYER_BYTES = (LAYER_KIB << 10) + 16


def tensors(directory: Path) -> dict[str, bytes]:
    """The bytes of all tensors, as a loader would read them."""
    found = {}
    for path in sorted(directory.glob("model*.safetensors")):
        header, data = read_header(path), path.read_bytes()
        head = len(data) - sum(info.nbytes for info in header.values())
        for name, info in header.items():
            begin, end = info.data_offsets
            found[name] = data[head + begin : head + end]
    return found


def check(fetched: Path, source: Path, start: int, end: int) -> None:
    """Exactly what a stage needs is there, and it is what the source has."""
    checkpoint = describe_files(source)
    wanted = checkpoint.tensors_for(start, end)
    right, got = tensors(source), tensors(fetched)
    assert got.keys() == right.keys()
    assert {name: got[name] for name in wanted} == {name: right[name] for name in wanted}
    kept = describe_files(fetched)
    assert kept.fingerprint == checkpoint.fingerprint
    assert kept.incomplete_tensors == right.keys() - wanted


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return write_random(tmp_path / "source" / COMMIT)


async def test_only_the_bytes_of_a_stage_travel(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    pooling = "1_Pooling/config.json"
    (source / pooling).parent.mkdir()
    (source / pooling).write_text("{}")
    dense = "2_Dense/model.safetensors"
    (source / dense).parent.mkdir()
    (source / dense).write_text("weights")
    template = "additional_chat_templates/tool_use.jinja"
    (source / template).parent.mkdir()
    (source / template).write_text("tools")
    cluster = Members(tmp_path, "anna", "ben", "carl")
    cluster.give("anna", source)
    seen: list[float] = []
    async with cluster.running():
        fetched = await cluster.nodes["ben"].fetch(1, 3, seen)
        other = await cluster.nodes["carl"].fetch(3, 4)
    check(fetched, source, 1, 3)
    check(other, source, 3, 4)
    assert (fetched / template).read_text() == "tools"
    assert (fetched / dense).read_text() == "weights"
    assert seen == sorted(seen)
    assert seen[-1] == 1.0
    for name, start, end in (("ben", 1, 3), ("carl", 3, 4)):
        needed = describe_files(source).tensors_for(start, end)
        size = sum(len(data) for key, data in tensors(source).items() if key in needed)
        assert size <= sum(cluster.nodes[name].received.values()) <= 1.05 * size
    for file in ("config.json", "tokenizer.json", "model.safetensors.index.json", pooling):
        assert (fetched / file).read_bytes() == (source / file).read_bytes()


async def test_a_stage_that_becomes_the_first_fetches_the_vision_encoder(
    clock: MockClock, tmp_path: Path
) -> None:
    shapes = model_shapes() | {"visual.blocks.0.weight": ("BF16", (LAYER_KIB, 512))}
    source = write_sharded(tmp_path / "source" / COMMIT, shapes, shards=2)
    (source / "tokenizer.json").write_text("{}")
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    async with cluster.running():
        for start, vision, has_it in ((1, True, False), (0, False, False), (0, True, True)):
            fetch = cluster.nodes["ben"].files.fetch_layers
            fetched = await fetch(MODEL, "", start, 3, lambda _, __="": None, vision)
            assert (
                "visual.blocks.0.weight" not in describe_files(fetched).incomplete_tensors
            ) == has_it


async def test_several_sources_give_at_once(clock: MockClock, tmp_path: Path) -> None:
    # More than one of them is asked for at once.
    source = write_random(tmp_path / "large" / COMMIT, layers=3 * LAYERS)
    cluster = Members(tmp_path, "anna", "ben", "carl")
    for name in ("anna", "ben"):
        cluster.give(name, source)
    async with cluster.running():
        node = cluster.nodes["carl"]
        check(await node.fetch(0, 3 * LAYERS), source, 0, 3 * LAYERS)
    assert min(node.received["anna"], node.received["ben"]) > LAYER_BYTES


async def test_what_is_here_does_not_come_again(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    node = cluster.nodes["ben"]
    async with cluster.running():
        await node.fetch(0, 2)
        before = sum(node.received.values())
        await node.fetch(0, 2)
        assert sum(node.received.values()) == before
        check(await node.fetch(1, 4), source, 0, 4)
        assert sum(node.received.values()) - before < 2.05 * LAYER_BYTES
        cluster.hub.cut("ben")
        await node.fetch(2, 3)


@pytest.mark.parametrize("known", [True, False], ids=["its digest is known", "it is not"])
async def test_a_flipped_byte_is_noticed_and_another_source_is_used(
    clock: MockClock,
    source: Path,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    known: bool,
) -> None:
    """Bit rot that the source itself does not know of, or a copy that went wrong."""
    receivers = [f"carl{number}" for number in range(40)]
    cluster = Members(tmp_path, "anna", "ben", "dora", *receivers)
    other = write_random(tmp_path / "other" / COMMIT)
    # The leader, whose copy is not believed all the same.
    damaged, sound = ("ben", "anna") if known else ("anna", "ben")
    cluster.give(sound, source)
    cluster.give(damaged, other)
    [shard, _] = sorted(other.glob("*.safetensors"))
    async with cluster.running():
        if known:
            await cluster.nodes["dora"].fetch(0, LAYERS)
            cluster.hub.cut("dora")
        # In all chunks of layer 1.
        for number in range(3):
            flip(shard, shard.stat().st_size - 30 - number * CHUNK_BYTES, secretly=known)
        with caplog.at_level(logging.ERROR):
            for receiver in receivers:
                check(await cluster.nodes[receiver].fetch(1, 2), source, 1, 2)
                cluster.hub.cut(receiver)
                # The faster source may have given everything.
                if any(record.levelno >= logging.ERROR for record in caplog.records):
                    break
    assert "not downloading /models/tiny from it" in caplog.text
    assert damaged in caplog.text
    assert "model.layers.1" in caplog.text


async def test_most_sources_are_right_even_against_the_leader(
    clock: MockClock, source: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Members(tmp_path, "anna", "ben", "carl", "dora")
    odd = write_random(tmp_path / "odd" / COMMIT)
    [shard, _] = sorted(odd.glob("*.safetensors"))
    flip(shard, shard.stat().st_size - 1)
    cluster.give("anna", odd)
    for name in ("ben", "carl"):
        cluster.give(name, source)
    async with cluster.running():
        check(await cluster.nodes["dora"].fetch(0, LAYERS), source, 0, LAYERS)
    assert "anna has a copy of" in caplog.text


async def test_damage_without_another_source_is_an_error_and_is_not_kept(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "anna", "ben", "carl")
    cluster.give("anna", source)
    [shard, _] = sorted(source.glob("*.safetensors"))
    directory_of = shard.stat().st_size - 30
    async with cluster.running():
        await cluster.nodes["carl"].fetch(0, LAYERS)
        cluster.hub.cut("carl")
        flip(shard, directory_of, secretly=True)
        with pytest.raises(ModelError, match=r"anna has damaged bytes of .*model\.layers"):
            await cluster.nodes["ben"].fetch(0, LAYERS)
        flip(shard, directory_of, secretly=True)
        check(await cluster.nodes["ben"].fetch(0, LAYERS), source, 0, LAYERS)


async def test_a_source_that_goes_is_replaced(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "anna", "ben", "carl")
    for name in ("anna", "ben"):
        cluster.give(name, source)
    node = cluster.nodes["carl"]
    node.meanwhile = lambda come: cluster.hub.cut("anna", "carl") if come > LAYER_BYTES else None
    async with cluster.running():
        check(await node.fetch(0, LAYERS), source, 0, LAYERS)


async def test_with_nobody_left_it_is_given_up_and_goes_on_later(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    node = cluster.nodes["ben"]
    node.meanwhile = lambda come: cluster.hub.cut("anna") if come > 2 * LAYER_BYTES else None
    async with cluster.running():
        # One chunk at a time comes then, so that there is a rest for sure.
        node.described.update(running=1)
        with pytest.raises(ModelError, match="MiB are still missing"):
            await node.fetch(0, LAYERS)
        node.described.update(running=0)
        node.meanwhile = lambda _: None
        cluster.hub.heal("anna")
        check(await node.fetch(0, LAYERS), source, 0, LAYERS)
    assert sum(node.received.values()) < 1.05 * LAYERS * LAYER_BYTES + CHUNK_BYTES


async def test_a_plan_that_changes_loses_nothing_that_has_come(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    node = cluster.nodes["ben"]
    async with cluster.running():
        with trio.CancelScope() as scope:
            node.meanwhile = lambda come: scope.cancel() if come > 2 * LAYER_BYTES else None
            await node.fetch(0, LAYERS)
        assert scope.cancelled_caught
        node.meanwhile = lambda _: None
        check(await node.fetch(0, LAYERS), source, 0, LAYERS)
    # What was on its way when the plan changed comes again.
    assert sum(node.received.values()) < LAYERS * LAYER_BYTES * 1.05 + 4 * (1 << 20)


KILLED = """
import os, signal, sys
from pathlib import Path
import pytest, trio
from tests.serving.conftest import inline_clock
from tests.serving.model_manager.peers.members import MODEL, Members

# Else threads may have written all the rest when the first half is reported.
inline_clock(pytest.MonkeyPatch())

def progress(done, words=""):
    if done >= 0.5:
        os.kill(os.getpid(), signal.SIGKILL)

async def main(root):
    cluster = Members(root, "anna", "ben")
    cluster.give("anna", root / "source" / "snapshots" / "c0ffee")
    async with cluster.running():
        await cluster.nodes["ben"].files.fetch_layers(MODEL, "", 0, 4, progress)

trio.run(main, Path(sys.argv[1]))
"""


async def test_a_process_killed_at_half_resumes(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    whole = sum(map(len, tensors(source).values()))
    command = [sys.executable, "-c", KILLED, str(tmp_path)]
    root = Path(__file__).resolve().parents[4]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=120)
    assert done.returncode == -signal.SIGKILL, done.stderr
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    async with cluster.running():
        check(await cluster.nodes["ben"].fetch(0, LAYERS), source, 0, LAYERS)
    assert 0 < sum(cluster.nodes["ben"].received.values()) <= whole / 2


def test_what_is_served_is_never_of_two_weights(tmp_path: Path) -> None:
    source = write_random(tmp_path / "source")
    opened = SharedFiles(source, tmp_path / "digests")
    [file, _] = [each.name for each in opened.manifest.weights]
    opened.digests(file, 0, 1)
    write_random(source, seed=1)
    for act in (opened.read, opened.digests):
        with pytest.raises(MissingData, match="was replaced"):
            act(file, 1, 1)


@pytest.mark.parametrize("keep", [10, -10], ids=["no header", "too short"])
async def test_files_that_were_damaged_here_come_again(
    clock: MockClock, source: Path, tmp_path: Path, keep: int
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    node = cluster.nodes["ben"]
    async with cluster.running():
        fetched = await node.fetch(0, LAYERS)
        [shard, _] = sorted(fetched.glob("*.safetensors"))
        shard.write_bytes(shard.read_bytes()[:keep])
        node.received.clear()
        check(await node.fetch(0, LAYERS), source, 0, LAYERS)
    assert sum(node.received.values()) < (source / shard.name).stat().st_size + CHUNK_BYTES


async def test_a_source_that_cannot_write_still_serves(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    digests = cluster.nodes["anna"].library.digests_dir
    digests.parent.mkdir()
    digests.touch()
    async with cluster.running():
        check(await cluster.nodes["ben"].fetch(0, LAYERS), source, 0, LAYERS)


async def test_nodes_that_fetch_give_on_what_they_have(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "anna", "ben", "carl")
    cluster.give("anna", source)
    async with cluster.running():
        await cluster.nodes["ben"].fetch(1, 3)
        cluster.hub.cut("anna")
        check(await cluster.nodes["carl"].fetch(2, 3), source, 2, 3)
        with pytest.raises(ModelError, match=r"can send model\.embed_tokens\.weight"):
            await cluster.nodes["carl"].fetch(0, 1)


async def test_the_one_that_has_all_is_found_among_many_that_have_little(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    names = [f"node{number}" for number in range(10)]
    cluster = Members(tmp_path, *names, "zoe")
    cluster.give("zoe", source)
    async with cluster.running():
        for name in names:
            # From then on it says that it has files of the model.
            await cluster.nodes[name].files.fetch_metadata(MODEL)
        check(await cluster.nodes["node0"].fetch(0, LAYERS), source, 0, LAYERS)


async def test_a_full_disk_is_said_and_harms_nothing(
    clock: MockClock, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    node = cluster.nodes["ben"]

    def fsync(_: int) -> None:
        if sum(node.received.values()) > 2 * LAYER_BYTES:
            raise OSError(errno.ENOSPC, "No space left on device")

    async with cluster.running():
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fsync)
            with pytest.raises(ModelError, match="no space left for /models/tiny: free some"):
                await node.fetch(0, LAYERS)
        check(await node.fetch(0, LAYERS), source, 0, LAYERS)


async def test_what_would_not_fit_is_not_begun(
    clock: MockClock, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    usage = type("Usage", (), {"free": LAYER_BYTES})
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    async with cluster.running():
        with pytest.raises(ModelError, match=r"no space left for /models/tiny: it needs .* MiB"):
            await cluster.nodes["ben"].fetch(0, LAYERS)
        assert sum(cluster.nodes["ben"].received.values()) < CHUNK_BYTES


@pytest.mark.parametrize("busy", ["ben", "anna"])
async def test_while_requests_run_little_is_on_its_way(
    clock: MockClock, source: Path, tmp_path: Path, busy: str
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    cluster.nodes[busy].described.update(running=1)
    node = cluster.nodes["ben"]
    sizes: list[int] = []
    node.meanwhile = sizes.append
    async with cluster.running():
        check(await node.fetch(1, LAYERS), source, 1, LAYERS)
    steps = [after - before for before, after in itertools.pairwise(sizes)]
    assert max(steps) <= CHUNK_BYTES
    assert sum(steps) > 2 * LAYER_BYTES


def ref(**changes: str) -> FileRef:
    return FileRef(
        **{"model": MODEL, "fingerprint": "f", "files_digest": "m", "file": "a", **changes}
    )


async def test_nothing_is_served_but_what_is_announced(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "anna", "ben")
    cluster.give("anna", source)
    (source / "secret.key").write_text("secret")
    network = cluster.nodes["ben"].network

    async def code(method: Method[Any, Any], request: object) -> str:
        with pytest.raises(CallFailed) as caught:
            await network.call("anna", method, request, timeout=5)
        return caught.value.code

    async with cluster.running():
        assert await code(GET_MANIFEST, ManifestRequest("/etc")) == "not-here"
        manifest = await network.call("anna", GET_MANIFEST, ManifestRequest(MODEL), timeout=5)
        assert "secret.key" not in [file.name for file in manifest.files]
        of = {"fingerprint": manifest.fingerprint, "files_digest": manifest.files_digest}
        for file in ("../secret.key", "/etc/passwd", ".pxd", ""):
            assert await code(READ, ReadRequest(1, ref(**of, file=file), 0, 4)) == "bad-request"
        shard = manifest.weights[0]
        for file, offset in (
            ("secret.key", 0),
            ("config.json", 1 << 20),
            ("nothing.json", 0),
            (shard.name, shard.size - 3),
        ):
            assert await code(READ, ReadRequest(1, ref(**of, file=file), offset, 4)) == "not-here"
        request = DigestsRequest(ref(**of, file=shard.name), 1, 99)
        assert await code(GET_DIGESTS, request) == "not-here"
        assert await code(READ, ReadRequest(1, ref(file="config.json"), 0, 4)) == "not-here"
    assert sum(cluster.nodes["ben"].received.values()) == 0


async def test_frames_that_nobody_asked_for_are_not_read(tmp_path: Path) -> None:
    receiver = Members(tmp_path, "anna").nodes["anna"].files.receiver
    frame = Weights(number=7, size=4)
    assert not receiver.expects("ben", frame)
    receiver.on_frame("ben", frame, b"abcd")


Lie = Literal["its name twice", "another revision", "short digests", "other bytes", "nothing"]


async def lie(
    lies: Lie | None, network: MemoryNetwork, honest: Path, scratch: Path, delay: float = 0
) -> None:
    """Serve `honest` as a source does, but for one thing. Digests take `delay` seconds."""
    opened = SharedFiles(honest, scratch)
    manifest = opened.manifest
    if lies == "its name twice":
        manifest = msgspec.structs.replace(manifest, files=manifest.files * 2)
    elif lies == "another revision":
        manifest = msgspec.structs.replace(manifest, fingerprint="f")

    async def on_open(peer: str, request: ManifestRequest) -> Manifest:
        return manifest

    async def on_digests(peer: str, request: DigestsRequest) -> DigestsResponse:
        await trio.sleep(delay)
        digests = opened.digests(request.ref.file, request.first, request.count)
        return DigestsResponse(digests[:31] if lies == "short digests" else digests)

    async def on_read(peer: str, request: ReadRequest) -> ReadResponse:
        data = opened.read(request.ref.file, request.offset, request.size)
        if lies == "other bytes":
            data = bytes(len(data))
        if lies != "nothing":
            await network.send(peer, Weights(number=request.number, size=len(data)), data)
        return ReadResponse(busy=False)

    network.serve(GET_MANIFEST, on_open)
    network.serve(GET_DIGESTS, on_digests)
    network.serve(READ, on_read)


@pytest.mark.parametrize("lies", get_args(Lie))
async def test_a_source_that_lies_does_no_harm(
    clock: MockClock, source: Path, tmp_path: Path, lies: Lie
) -> None:
    cluster = Members(tmp_path, "anna", "carl")
    cluster.give("anna", source)
    for node in cluster.nodes.values():
        node.described.leader = "liar"
    network = cluster.add("liar")
    await lie(lies, network, source, tmp_path / "scratch")
    async with cluster.running() as nursery:
        await nursery.start(network.run)
        check(await cluster.nodes["carl"].fetch(0, LAYERS), source, 0, LAYERS)


async def test_digests_may_take_longer_than_a_transfer_waits_for_data(
    clock: MockClock, source: Path, tmp_path: Path
) -> None:
    cluster = Members(tmp_path, "carl")
    network = cluster.add("slow")
    await lie(None, network, source, tmp_path / "scratch", delay=STALL_TIMEOUT_S + 5.5)
    async with cluster.running() as nursery:
        await nursery.start(network.run)
        # Several transfers, since the outcome depends on which task wakes first.
        for end in range(1, LAYERS + 1):
            check(await cluster.nodes["carl"].fetch(0, end), source, 0, end)


async def test_a_manifest_of_another_model_than_its_files_is_found_out(
    clock: MockClock, source: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Members(tmp_path, "carl")
    network = cluster.add("liar")
    await lie("another revision", network, source, tmp_path / "scratch")
    async with cluster.running() as nursery:
        await nursery.start(network.run)
        with pytest.raises(ModelError, match="no reachable node has"):
            await cluster.nodes["carl"].fetch(0, LAYERS)
    assert cluster.nodes["carl"].library.find(MODEL) is None
    assert "the fetched files are not those that liar announced" in caplog.text

"""Parsers beyond single messages: handshakes, what is done with a message once it is decoded, files
of a data directory and of a model, and what the commands read."""

import contextlib
import hashlib
import http.client
import io
import json
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import mlx.core as mx
import msgspec
import trio

from pxd import framing, identity, wire
from pxd.admin.operations.access_files import read_bans
from pxd.admin.operations.replicated_state import AccessState
from pxd.api.errors import ApiError
from pxd.api.routes.control_routes import KickBody, NodeBody, RotateBody, parse_body
from pxd.api_types.status import ClusterStatus
from pxd.backends.mlx.tensors import from_wire
from pxd.bounds import DECODE_ERRORS, max_count
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.cli import http_client
from pxd.cli.find_daemon import NoDaemon, NotRunning, read_daemon_file
from pxd.cli.http_client import Client, DaemonError, DaemonUnreachable, StreamFailed
from pxd.cluster.api_keys import ApiKey, ApiKeyTable, hash_secret
from pxd.cluster.bans import BanTable
from pxd.cluster.membership.membership import Membership
from pxd.cluster.membership.messages import Claim, GossipDelta, GossipMessage, Updates
from pxd.cluster.membership.signing import (
    Signer,
    decode_record,
    make_incarnation_proof,
    sign_record,
    verify_claim,
)
from pxd.cluster.plan_acceptance import find_plan_error
from pxd.cluster.plans import Plan
from pxd.cluster.records import Device, NodeRecord
from pxd.cluster.replicated import next_stamp
from pxd.doctor.findings import DoctorReport
from pxd.executors.protocol import StepRejected
from pxd.identity import IdentityError, Keyring, NodeState, lock_data_dir
from pxd.machine import hardware
from pxd.models.config import ModelConfig
from pxd.models.errors import ModelError
from pxd.p2p.connect.key_proof import Admission, Hello, KeyProof, ProofFailed, ProofTranscript, Role
from pxd.p2p.transport.multistream import accept_protocol, select_protocol
from pxd.p2p.transport.yamux import StreamClosed
from pxd.serving.requests.generation import Message
from pxd.worker.step_checks import check_hidden_states
from tests.chat.template_tokenizers import THINKING_TEMPLATE, tokenizer_with
from tests.fuzz.examples import encoded, example
from tests.fuzz.target import KEY, PEER, Bytes, Target, drive, in_file
from tests.support.tiny_models import CHAT_TEMPLATE

_NOW = 1.8e9
HIDDEN = 8


class _Trusting:
    """Takes every signature for genuine, so that nothing behind the check is spared."""

    def sign(self, statement: bytes) -> bytes:
        return hashlib.sha512(statement).digest()

    def verify(self, node: str, statement: bytes, signature: bytes) -> bool:
        return True


def targets() -> Iterator[Target]:
    yield from _handshakes()
    yield from _decoded()
    yield from _files()
    yield from _commands()
    yield _templates()


def _handshakes() -> Iterator[Target]:
    hello = Hello(b"n" * 32, b"i" * 16)
    said = hello.encode()
    exchange = ProofTranscript(bytes(32), PEER, PEER, said, said)
    mac = exchange.mac(KEY, "dialer")

    def prove(data: bytes, role: Role) -> None:
        proof = KeyProof(Admission(Keyring.first(KEY)), PEER)
        # Else no input would ever be the right response.
        with mock.patch.object(Hello, "fresh", return_value=hello):
            exchanged = proof.dial if role == "dialer" else proof.listen
            trio.run(exchanged, Bytes(data), PEER, bytes(32))

    yield Target(
        "key proof, dialling",
        lambda data: prove(data, "dialer"),
        (ProofFailed,),
        [said + b"ok......" + exchange.mac(KEY, "listener")],
    )
    yield Target(
        "key proof, listening",
        lambda data: prove(data, "listener"),
        (ProofFailed,),
        [said + b"\x01" + mac, said + b"\x02" + bytes(32) + mac],
    )
    lines = b"\x13/multistream/1.0.0\n"
    yield Target(
        "multistream, answering",
        lambda data: trio.run(accept_protocol, ["/a", "/b"], Bytes(data)),
        (StreamClosed,),
        [lines + b"\x03/a\n", lines + b"\x03/c\n\x03/b\n"],
    )
    yield Target(
        "multistream, selecting",
        lambda data: trio.run(select_protocol, "/a", Bytes(data)),
        (StreamClosed,),
        [lines + b"\x03/a\n"],
    )


def _decoded() -> Iterator[Target]:
    signer: Signer = _Trusting()
    record = msgspec.structs.replace(msgspec.convert(example(NodeRecord), NodeRecord), id="a")
    sealed = sign_record(record, signer)
    yield Target(
        "records",
        lambda data: decode_record(msgspec.structs.replace(sealed, content=data)),
        (),
        [sealed.content],
    )
    claim = msgspec.convert(["a", "dead", 1, "b", make_incarnation_proof(sealed)], Claim)
    yield Target(
        "proofs of claims",
        lambda data: verify_claim(msgspec.structs.replace(claim, proof=data), signer),
        (),
        [make_incarnation_proof(sealed)],
    )
    gossip = msgspec.msgpack.encode(GossipDelta(updates=Updates((sealed,), (claim,))))
    yield Target(
        "gossip, taken in",
        _Gossip(signer).take,
        DECODE_ERRORS,
        [gossip, *encoded(GossipMessage)],
    )
    yield Target("plans, judged", _judge, DECODE_ERRORS, encoded(Plan))
    yield Target("doors, taken in", _access, DECODE_ERRORS, encoded(AccessState))
    yield Target(
        "hidden states",
        _hidden_states,
        (framing.WireError, StreamClosed, StepRejected),
        [_step()],
    )


def _step() -> bytes:
    tensor = wire.Tensor("bf16", (3, HIDDEN))
    rows = (wire.Row(1, 0, 2, 0), wire.Row(2, 5, 1, 1))
    step = wire.Step(pipeline="p", session=1, step=1, rows=rows, tensor=tensor)
    return framing.encode(step, tensor.nbytes) + bytes(tensor.nbytes)


def _hidden_states(data: bytes) -> None:
    """What an executor does with a step of the stage before it."""
    step, body = drive(framing.read_frame(Bytes(data).read, framing.frame_decoder))
    if isinstance(step, wire.Step) and step.rows:
        check_hidden_states(step, HIDDEN)
        array = from_wire(step.tensor, body)
        mx.eval(array)
        if array.shape != (sum(row.num_tokens for row in step.rows), HIDDEN):
            raise AssertionError("not one hidden state for each position")


class _Gossip:
    """A node that hears everything there is, one message after the other."""

    def __init__(self, signer: Signer) -> None:
        self._decoder = msgspec.msgpack.Decoder(GossipMessage)
        self._signer = signer
        self._now = 0.0
        self._machine = self._fresh()

    def _fresh(self) -> Membership:
        machine = Membership(
            NodeRecord(id="me", name="me", incarnation=1),
            signer=self._signer,
            seed=1,
        )
        machine.start(self._now)
        return machine

    def take(self, data: bytes) -> None:
        message = self._decoder.decode(data)
        self._now += 0.5
        self._machine.receive(self._now, "a", message)
        self._machine.tick(self._now)
        for _, sent in self._machine.take_outbox():
            self._decoder.decode(msgspec.msgpack.encode(sent))
        self._machine.take_events()
        self._machine.take_ignored()


def _judge(data: bytes) -> object:
    return find_plan_error(msgspec.msgpack.decode(data, type=Plan))


def _access(data: bytes) -> None:
    state = msgspec.msgpack.decode(data, type=AccessState)
    table = BanTable().merge(state.bans, max_count(_NOW))
    for banned in (True, False):
        ban = table.make_entry(PEER, banned=banned, by=PEER)
        after = table.merge((ban,), max_count(_NOW + 1))
        if (PEER in after.banned) is not banned:
            raise AssertionError("a ban that does not count")
    keys = ApiKeyTable().merge(state.api_keys, max_count(_NOW))
    new = ApiKey(False, next_stamp(_NOW, keys.entries), hash_secret("new"), "new", PEER)
    if keys.merge((new,), max_count(_NOW + 1)).find("new", _NOW) is None:
        raise AssertionError("an API key that does not count")
    ring = Keyring(key=state.key, generation=state.generation, previous=state.previous)
    if Keyring.first(KEY).is_superseded_by(ring):
        ring.keys(_NOW)


def _files() -> Iterator[Target]:
    ring = Keyring.first(KEY).rotated(b"x" * 32, _NOW)
    yield Target(
        "keyring file",
        in_file(lambda path: identity.choose_keyring(path, None)),
        (IdentityError,),
        [KEY, msgspec.json.encode(ring)],
    )
    bans = [["a", 1, True, "b", "ann"], ["c", 2, False, "b", ""]]
    yield Target("bans file", in_file(read_bans), (IdentityError,), [json.dumps(bans).encode()])
    state = NodeState(incarnation=3, term=2, trusted=("demo",))
    yield Target(
        "state file",
        in_file(identity.read_state),
        (IdentityError,),
        [msgspec.json.encode(state)],
    )
    daemon = {"pid": 1, "http": "http://127.0.0.1:1", "started": 1.5, "token": "t"}
    yield Target(
        "daemon file",
        in_file(_read_locked_daemon_file, "daemon.json"),
        (NoDaemon, NotRunning),
        [json.dumps(daemon).encode()],
    )
    device = {"key": "k", "value": msgspec.to_builtins(Device())}
    yield Target(
        "hardware file",
        in_file(lambda path: hardware.load_cached(path, "k", Device)),
        (),
        [json.dumps(device).encode()],
    )
    yield Target(
        "model directory's configuration",
        in_file(lambda path: _config(path.parent), "config.json"),
        (ModelError,),
        _configs(),
    )


def _config(directory: Path) -> None:
    config = ModelConfig.read(directory)
    for name, value in vars(ModelConfig).items():
        if isinstance(value, property):
            # Each by itself, so that one refusal does not spare the others.
            with contextlib.suppress(ModelError):
                getattr(config, name)


def _configs() -> list[bytes]:
    path = Path(__file__).parent.parent / "planning/data/model_configs.json"
    entries = json.loads(path.read_text()).values()
    return [json.dumps(e["config"]).encode() for e in entries if isinstance(e, dict)]


def _templates() -> Target:
    """A stranger's template either prints what everybody says, or the chat is refused."""
    tokenizer = tokenizer_with()
    chat = (Message("system", "Be brief."), Message("user", "What is 17 + 25?"))

    def write(data: bytes) -> None:
        tokenizer.chat_template = data.decode("utf-8", "replace")
        written = ChatTokenizer(tokenizer)
        text = tokenizer.decode(written.encode_chat(chat))
        if not all(message.content in text for message in chat):
            raise AssertionError(f"the prompt lacks what somebody says: {text}")

    parts = THINKING_TEMPLATE.replace(
        "{{ m.content }}", "{% for p in m['content'] %}{{ p['text'] | trim }}{% endfor %}"
    )
    examples = [template.encode() for template in (CHAT_TEMPLATE, THINKING_TEMPLATE, parts)]
    return Target("chat templates", write, (ModelError,), examples)


def _commands() -> Iterator[Target]:
    for kind in (RotateBody, KickBody, NodeBody):
        yield Target(
            f"body {kind.__name__}",
            lambda data, kind=kind: parse_body(data, kind),
            (ApiError,),
            [msgspec.json.encode(example(kind))],
        )
    for answered in (ClusterStatus, DoctorReport):
        yield Target(
            f"response {answered.__name__}",
            lambda data, kind=answered: http_client._decode_json(data, kind, URL),
            (DaemonUnreachable,),
            [msgspec.json.encode(example(answered))],
        )
    error = {"error": {"message": "m", "code": "c"}}
    yield Target("refusals by a daemon", _refusal, (), [json.dumps(error).encode()])
    chunk = {"choices": [{"delta": {"content": "x"}, "index": 0}]}
    lines = b"data: " + json.dumps(chunk).encode() + b"\n\n"
    broken = b"data: " + json.dumps(error).encode() + b"\n\n"
    yield Target(
        "completion streams",
        _stream,
        (StreamFailed, DaemonError),
        [lines + lines + b"data: [DONE]\n", b"data: [DONE]\n" + broken],
    )


URL = "http://127.0.0.1:1"


class _Response(io.BytesIO):
    status = 500
    headers = http.client.HTTPMessage()


def _refusal(data: bytes) -> object:
    return http_client._read_error(_Response(data), URL)  # type: ignore[arg-type]


def _stream(data: bytes) -> None:
    @contextlib.contextmanager
    def response(*_: object) -> Iterator[io.BytesIO]:
        yield _Response(data)

    with mock.patch.object(http_client, "_send_request", response):
        for _ in Client(URL).chat({}):
            pass


def _read_locked_daemon_file(path: Path) -> object:
    with lock_data_dir(path.with_name("daemon.lock")):
        return read_daemon_file(path.parent)

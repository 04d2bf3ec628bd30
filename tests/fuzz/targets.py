"""Every parser of untrusted bytes, with what it may raise for them."""

import importlib
import json
import pkgutil
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
from zeroconf import ServiceInfo

import pxd.p2p
import pxd.serving
from pxd import bounds, framing, wire
from pxd.api.dialects import (
    chat_completions,
    completions,
    embeddings,
    messages,
    ollama,
    rerank,
    responses,
)
from pxd.api.parsing.common_fields import CommonFields
from pxd.api.parsing.fields import decode_body
from pxd.executors.messages import Command, WorkerReply, command_decoder, reply_decoder
from pxd.identity import IdentityError, Ticket
from pxd.models.errors import ModelError
from pxd.models.formats.safetensors import read_header
from pxd.p2p import rpc_calls
from pxd.p2p.address.address_book import AddressBook, RememberedPeer
from pxd.p2p.address.announced import parse_announced
from pxd.p2p.address.multiaddrs import Address, parse_address
from pxd.p2p.discovery import mdns
from pxd.p2p.nat import relay
from pxd.p2p.network import CallFailed, Method
from pxd.p2p.rpc_calls import RpcServer, decode_response
from pxd.p2p.transport.yamux import ProtocolViolation, StreamClosed, Yamux
from pxd.planning.cluster_file import parse_cluster
from pxd.planning.cost.config import cost_from_config
from pxd.serving.requests.generation import InvalidRequest
from pxd.settings import parse_endpoint
from tests.fuzz import deeper, model_files, outputs
from tests.fuzz.examples import encoded
from tests.fuzz.target import KEY, PEER, Bytes, Target, drive, in_file

DATA = Path(__file__).parent.parent


def methods() -> dict[str, Method[Any, Any]]:
    """All calls that nodes make, wherever they are defined."""
    found = {}
    for package in (pxd.p2p, pxd.serving):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            for value in vars(importlib.import_module(module.name)).values():
                if isinstance(value, Method):
                    found[value.name] = value
    return found


def _calls() -> Iterator[Target]:
    async def serve(_peer: str, _request: object) -> None:
        return None

    for name, method in methods().items():
        services = RpcServer()
        services.add(method, serve)
        yield Target(
            f"request {name}",
            lambda data, name=name, services=services: drive(services.dispatch(PEER, name, data)),
            (CallFailed,),
            encoded(method.request.type),
        )
        yield Target(
            f"response {name}",
            lambda data, method=method: decode_response(method, data),
            (CallFailed,),
            encoded(method.response.type),
        )


def _rpc(decoder: Any) -> Callable[[bytes], object]:
    return lambda data: drive(rpc_calls.read_message(Bytes(data), decoder))  # type: ignore[arg-type]


def _frames(decoder: Any) -> Callable[[bytes], object]:
    def parse(data: bytes) -> object:
        return drive(framing.read_frame(Bytes(data).read, decoder))

    return parse


def _headers() -> Iterator[Target]:
    """The headers by themselves, so that changed values get past the lengths before them."""
    for name, kind, decoder in (
        ("frame headers", wire.Frame, framing.frame_decoder),
        ("command headers", Command, command_decoder),
        ("reply headers", WorkerReply, reply_decoder),
    ):
        yield Target(
            name,
            lambda data, decoder=decoder: framing.decode_header(
                data, _body(data, decoder), decoder
            ),
            (framing.WireError,),
            encoded(kind),
        )
    for name, kind, decoder in (
        ("rpc request bodies", rpc_calls.RpcRequest, rpc_calls._request_decoder),
        ("rpc response bodies", _RESPONSES, rpc_calls._response_decoder),
    ):
        yield Target(
            name,
            lambda data, decoder=decoder: drive(
                rpc_calls.read_message(Bytes(rpc_calls._LENGTH.pack(len(data)) + data), decoder)  # type: ignore[arg-type]
            ),
            (StreamClosed,),
            encoded(kind),
        )


def _body(data: bytes, decoder: Any) -> int:
    """The length of the body that a header asks for."""
    try:
        return _size(decoder.decode(data))
    except bounds.DECODE_ERRORS:
        return 0


def _size(header: Any) -> int:
    tensor = getattr(header, "tensor", None)
    return tensor.nbytes if tensor is not None else getattr(header, "size", 0)


def _framed(kind: Any) -> list[bytes]:
    frames = []
    for header in encoded(kind):
        size = _size(msgspec.msgpack.decode(header, type=kind))
        frames.append(framing._PREFIX.pack(len(header), size) + header + bytes(size))
    return frames


class _Secured:
    def abort(self) -> None:
        pass

    async def read(self) -> bytes:
        raise NotImplementedError

    async def write(self, data: bytes) -> None:
        raise NotImplementedError


def _mux(data: bytes) -> None:
    muxer = Yamux(_Secured(), initiator=False)
    muxer._on_stream = lambda _stream: None
    muxer._buffer += data
    muxer._parse_frames()


_MUX = [
    bytes.fromhex("000100010000000100000000000000000000000100000005") + b"hello",
    bytes.fromhex("000200010000000000000007000300000000000000000000"),
    bytes.fromhex("000100010000000300000000000100000000000300010000000100040000000300000000"),
]


def _announcement(data: bytes) -> object:
    properties = {b"id": data[:60].rstrip(b"\0"), b"badge": data[60:76]}
    if data[:1] == b"+":
        peer = data[1:60].rstrip(b"\0").decode("utf-8", "ignore")
        properties = {
            b"id": peer.encode(),
            b"badge": mdns.compute_membership_tag(KEY, peer).encode(),
        }
    info = ServiceInfo(
        mdns.SERVICE,
        f"x.{mdns.SERVICE}",
        port=int.from_bytes(data[76:78], "big"),
        addresses=[data[78:82].ljust(4, b"\0"), data[82:98].ljust(16, b"\0")],
        properties=properties,
    )
    return mdns.read_announcement(info, KEY)


def _book(path: Path) -> None:
    AddressBook(path).load()


def _config(data: bytes) -> object:
    value = json.loads(data)
    if not isinstance(value, dict):
        raise ValueError("no object")
    return cost_from_config(value)


def _configs() -> list[bytes]:
    configs = json.loads((DATA / "planning/data/model_configs.json").read_text())
    found = (entry["config"] for entry in configs.values() if isinstance(entry, dict))
    return [json.dumps(config).encode() for config in found]


def _text(parse: Callable[[str], object]) -> Callable[[bytes], object]:
    return lambda data: parse(data.decode("utf-8", "replace"))


def _address(text: str) -> None:
    address = parse_address(text)
    # What the system's resolver does first with a name, and what it refuses to hear of.
    try:
        address.host.encode("idna")
    except UnicodeError as error:
        raise AssertionError("no name to look up") from error
    if "\0" in address.host:
        raise AssertionError("a name with a null character")


def _announced(text: str) -> None:
    for host, port in parse_announced(text):
        try:
            _address(str(Address(host, port or 1, PEER)))
        except ValueError as error:
            raise AssertionError("other nodes would not take it") from error


def _safetensors() -> bytes:
    header = {
        "__metadata__": {"format": "pt"},
        "a": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]},
        "b": {"dtype": "BF16", "shape": [2, 2], "data_offsets": [8, 16]},
    }
    data = json.dumps(header).encode()
    return len(data).to_bytes(8, "little") + data + bytes(16)


_CHAT = {
    "model": "demo",
    "messages": [
        {"role": "system", "content": "s"},
        {"role": "user", "content": [{"type": "text", "text": "hi"}]},
    ],
    "temperature": 0.5,
    "stop": ["a", "b"],
    "stream": True,
    "stream_options": {"include_usage": True},
    "seed": -1,
    "max_tokens": 5,
    "min_tokens": 1,
    "top_k": 40,
    "min_p": 0.05,
    "repetition_penalty": 1.1,
    "presence_penalty": 0.5,
    "frequency_penalty": -0.5,
    "logit_bias": {"5": -100, "17": 2.5},
    "logprobs": True,
    "top_logprobs": 2,
    "stop_token_ids": [7],
    "response_format": {"type": "text"},
}
_CLUSTER = {
    "nodes": [
        {"id": "a", "machine": "rtx-4090", "memory_gib": 16},
        {"id": "b", "tflops_fp16": 10, "memory_gb": 24, "memory_bandwidth_gbps": 100},
    ],
    "rtt_ms": {"a": {"b": 1.5}},
    "bandwidth_gbps": {"a": {"b": 1.0}},
}
_ADDRESSES = [
    f"/ip4/192.0.2.7/tcp/8471/p2p/{PEER}".encode(),
    f"/ip6/2001:db8::1/tcp/1/p2p/{PEER}".encode(),
    f"/dns4/example.org/tcp/65535/p2p/{PEER}".encode(),
]


@cache
def all_targets() -> list[Target]:
    """In a fixed order."""
    ticket = str(Ticket(KEY, (f"/ip4/192.0.2.7/tcp/8471/p2p/{PEER}",)))
    remembered = [RememberedPeer(PEER, (_ADDRESSES[0].decode(),), 2e9)]
    packed = [
        rpc_calls.pack(msgspec.msgpack.decode(data)) for data in encoded(rpc_calls.RpcRequest)
    ]
    bodies = [rpc_calls.pack(msgspec.msgpack.decode(data)) for data in encoded(_RESPONSES)]
    return [
        *_calls(),
        *_headers(),
        *deeper.targets(),
        *model_files.targets(),
        *outputs.targets(),
        Target("rpc requests", _rpc(rpc_calls._request_decoder), (StreamClosed,), packed),
        Target("rpc responses", _rpc(rpc_calls._response_decoder), (StreamClosed,), bodies),
        Target(
            "frames",
            _frames(framing.frame_decoder),
            (framing.WireError, StreamClosed),
            _framed(wire.Frame),
        ),
        Target(
            "commands",
            _frames(command_decoder),
            (framing.WireError, StreamClosed),
            _framed(Command),
        ),
        Target(
            "replies",
            _frames(reply_decoder),
            (framing.WireError, StreamClosed),
            _framed(WorkerReply),
        ),
        Target("yamux", _mux, (ProtocolViolation,), _MUX),
        Target(
            "mdns",
            _announcement,
            (ValueError,),
            [
                (id_ + bytes(60))[:60] + bytes(16) + b"\x21\x17" + bytes(range(20))
                for id_ in (PEER.encode(), b"+" + PEER.encode())
            ],
        ),
        Target(
            "relay requests", _rpc(relay._peer_decoder), (StreamClosed,), [rpc_calls.pack(PEER)]
        ),
        Target(
            "relay responses",
            _rpc(relay._outcome_decoder),
            (StreamClosed,),
            [rpc_calls.pack("full")],
        ),
        Target("addresses", _text(_address), (ValueError,), _ADDRESSES),
        Target(
            "addresses through a relay",
            _text(relay.split_circuit),
            (ValueError,),
            [_ADDRESSES[0] + b"/p2p-circuit/p2p/" + PEER[::-1].encode()],
        ),
        Target("endpoints", _text(parse_endpoint), (ValueError,), [b"127.0.0.1:80", b"[::1]:8470"]),
        Target(
            "announced addresses",
            _text(_announced),
            (ValueError,),
            [b"a.example:1,[2001:db8::1]", *_ADDRESSES],
        ),
        Target("tickets", _text(Ticket.parse), (IdentityError,), [ticket.encode()]),
        Target("remembered peers", in_file(_book), (), [msgspec.json.encode(remembered)]),
        Target("safetensors", in_file(read_header), (ModelError,), [_safetensors()]),
        Target("model configurations", _config, (ValueError, RecursionError), _configs()),
        Target("cluster files", parse_cluster, (ValueError,), [json.dumps(_CLUSTER).encode()]),
        *(
            Target(f"requests of {read.__module__}", read, (InvalidRequest,), [_request(content)])
            for read, content in (
                (chat_completions.parse_request, _CHAT),
                (embeddings.parse_request, {"input": ["a"], "truncate": True, "dimensions": 2}),
                (
                    rerank.parse_request,
                    {"query": "a", "documents": ["b", {"text": "c"}], "top_n": 1},
                ),
                (_keep_alive, {"model": "demo", "keep_alive": "1h30m", "ttl": 5}),
                (completions.parse_request, {"prompt": "a", "seed": 1, "logprobs": 2}),
                (
                    responses.ResponsesParser().parse_request,
                    {"input": _CHAT["messages"], "temperature": 0.5},
                ),
                (
                    messages.parse_request,
                    {"messages": [{"role": "user", "content": "a"}], "max_tokens": 5},
                ),
                (
                    ollama.parse_chat_request,
                    {"model": "demo", "messages": [{"role": "user", "content": "a"}]},
                ),
            )
        ),
    ]


def _keep_alive(body: bytes) -> None:
    seconds = decode_body(body, CommonFields).keep_alive_s()
    assert seconds is None or seconds >= 0


def _request(content: dict[str, Any]) -> bytes:
    return json.dumps(content).encode()


_RESPONSES = rpc_calls.RpcResponse | rpc_calls.RpcFailure

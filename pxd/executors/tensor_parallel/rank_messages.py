"""Defines what rank 0 sends to the other ranks, in the framing of `pxd.wire`.

Rank 0 leads a tensor-parallel group, and the others repeat its steps. A message is a prefix with
two lengths, a msgpack header, and a raw body.
"""

import msgspec

from pxd.executors.tensor_parallel.collective import GroupBroken
from pxd.executors.tensor_parallel.socket_collective import MAX_MESSAGE_BYTES, SocketCollective
from pxd.wire import (
    PREFIX_SIZE,
    Buffer,
    Limits,
    Step,
    Tensor,
    WireError,
    decode_header,
    decode_prefix,
    encode,
)

STEP_LIMITS = Limits()
IMAGE_LIMITS = Limits(header=1024, body=MAX_MESSAGE_BYTES // 2)


class Discard(msgspec.Struct, frozen=True, tag="discard"):
    """Drop the requests of the last step."""


class StepEmbeddings(msgspec.Struct, frozen=True, tag="embeddings"):
    """The body is the `BatchImages.embeddings` of the batch that is about to run."""

    tensor: Tensor

    def __post_init__(self) -> None:
        if self.tensor.dtype != "f32" or len(self.tensor.shape) != 3:
            raise ValueError("embeddings are float32 (layers, tokens, hidden)")


RankMessage = Step | Discard | StepEmbeddings
_decoder: msgspec.msgpack.Decoder[RankMessage] = msgspec.msgpack.Decoder(RankMessage)

store_round_decoder = msgspec.msgpack.Decoder(tuple[bool, dict[str, bytes]])
"""While ranks set up NCCL: whether the sender is done, and its new entries of the shared store."""


def send_message(link: SocketCollective, message: RankMessage, body: Buffer = b"") -> None:
    """Send a message to all other ranks. Raises `GroupBroken`, or `WireError` for its size."""
    limits = IMAGE_LIMITS if isinstance(message, StepEmbeddings) else STEP_LIMITS
    link.send(encode(message, len(body), limits), body)


def receive_message(
    link: SocketCollective, limits: Limits = STEP_LIMITS
) -> tuple[RankMessage, Buffer]:
    """Return the next message from rank 0, and its body. Raises `GroupBroken`."""
    data = link.receive(0, PREFIX_SIZE + limits.header + limits.body)
    try:
        if len(data) < PREFIX_SIZE:
            raise WireError("it is too short")
        header_size, _ = decode_prefix(data[:PREFIX_SIZE], limits)
        body_start = PREFIX_SIZE + header_size
        message = decode_header(data[PREFIX_SIZE:body_start], len(data) - body_start, _decoder)
        return message, data[body_start:]
    except WireError as error:
        raise GroupBroken(f"rank 0 sent an unreadable message: {error}") from error

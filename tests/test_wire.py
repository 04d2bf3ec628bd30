import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd import framing, request_options, wire

NAN = float("nan")


def reader(data: bytes):
    """An async read_exactly over bytes that raises EOFError where a connection would break."""
    rest = memoryview(data)

    async def read_exactly(count: int) -> bytes:
        nonlocal rest
        if count > len(rest):
            raise EOFError
        head, rest = rest[:count], rest[count:]
        return bytes(head)

    return read_exactly


def step(tokens: int = 3) -> wire.Step:
    return wire.Step(
        pipeline="p",
        session=5,
        step=1,
        rows=(wire.Row(1, 0, tokens, 1),),
        tensor=wire.Tensor("bf16", (tokens, 4)),
        new_requests=(
            wire.NewRequest(1, request_options.SamplingParams(temperature=0.5, seed=(1 << 63) - 1)),
        ),
        releases=(7,),
    )


async def test_concatenated_frames_round_trip_through_read_frame() -> None:
    frames = [
        (step(), bytes(24)),
        (wire.Sampled(pipeline="p", session=5, step=1, tokens=(wire.SampledToken(1, 3, 9),)), b""),
        (wire.Nack(pipeline="p", session=5, step=1, code="bad-step", reason="gap"), b""),
        (wire.Output(attempt_id="r", index=0, tokens=(1, 2), finish="stop"), b""),
        (wire.Output(attempt_id="r", index=0, tokens=(1,), logprobs=(wire.Logprobs(-1.5),)), b""),
        (wire.Cancel(attempt_id="r"), b""),
        (wire.Weights(read_id=1, size=3), b"abc"),
    ]
    data = b"".join(framing.encode(header, len(body)) + body for header, body in frames)
    read = reader(data)
    for header, body in frames:
        assert await framing.read_frame(read, framing.frame_decoder) == (header, body)
    with pytest.raises(EOFError):
        await framing.read_frame(read, framing.frame_decoder)


@pytest.mark.parametrize(
    ("prefix", "allowed"),
    [
        (b"\0\0\0\1\0\0\0\0", True),
        (b"\0\0\0\0\0\0\0\0", False),
        (b"\0\x80\0\1\0\0\0\0", False),
        (b"\0\0\0\1\x10\0\0\1", False),
        (b"\xff" * 8, False),
    ],
)
def test_decode_prefix_rejects_empty_header_and_oversized_lengths(
    prefix: bytes, allowed: bool
) -> None:
    if allowed:
        assert framing.decode_prefix(prefix, framing.Limits()) == (1, 0)
    else:
        with pytest.raises(framing.WireError, match="refusing"):
            framing.decode_prefix(prefix, framing.Limits())


def test_encode_rejects_body_over_limit() -> None:
    with pytest.raises(framing.WireError, match="too large"):
        framing.encode(step(), 100, framing.Limits(body_bytes=99))


@pytest.mark.parametrize("size", [0, 3, 5])
def test_weights_frame_with_mismatched_or_oversized_body_is_refused(size: int) -> None:
    header = msgspec.msgpack.encode(wire.Weights(read_id=1, size=4))
    with pytest.raises(framing.WireError, match="body of"):
        framing.decode_header(header, size, framing.frame_decoder)
    large = msgspec.msgpack.encode(wire.Weights(read_id=1, size=wire.MAX_WEIGHTS_BYTES + 1))
    with pytest.raises(framing.WireError, match="bad header"):
        framing.decode_header(large, wire.MAX_WEIGHTS_BYTES + 1, framing.frame_decoder)


@pytest.mark.parametrize("size", [0, 23, 25])
def test_step_frame_whose_body_size_mismatches_tensor_is_refused(size: int) -> None:
    header = msgspec.msgpack.encode(step())
    with pytest.raises(framing.WireError, match="body of"):
        framing.decode_header(header, size, framing.frame_decoder)


@pytest.mark.parametrize(
    "header",
    [
        {"type": "step"},
        {"type": "cancel", "attempt_id": ""},
        {"type": "cancel", "attempt_id": "x" * 129},
        {"type": "nothing"},
        {"type": "output", "attempt_id": "r", "index": -1},
        {"type": "output", "attempt_id": "r", "index": 1 << 48},
        {"type": "output", "attempt_id": "r", "index": 0, "tokens": [1 << 31]},
        {
            "type": "output",
            "attempt_id": "r",
            "index": 0,
            "tokens": [1, 2],
            "logprobs": [[-1.0, []]],
        },
        {"type": "output", "attempt_id": "r", "index": 0, "tokens": [1], "logprobs": [[0.5, []]]},
        {"type": "output", "attempt_id": "r", "index": 0, "tokens": [1], "logprobs": [[NAN, []]]},
        {"type": "nack", "pipeline": "p", "session": 1, "step": 1, "code": "odd", "reason": ""},
        [],
        7,
    ],
)
def test_headers_out_of_bounds_are_refused(header: object) -> None:
    with pytest.raises(framing.WireError, match="bad header"):
        framing.decode_header(msgspec.msgpack.encode(header), 0, framing.frame_decoder)


@pytest.mark.parametrize(
    "sampling",
    [
        {"temperature": -1},
        {"temperature": NAN},
        {"min_p": 1.5},
        {"repetition_penalty": 0},
        {"repetition_penalty": NAN},
        {"presence_penalty": -2.5},
        {"frequency_penalty": 3},
        {"logit_bias": [[5, 101]]},
        {"logit_bias": [[-5, 1]]},
        {"logit_bias": [[5]]},
        {"logit_bias": [[5, 1]] * (request_options.MAX_BIASES + 1)},
        {"suppressed": [1] * (request_options.MAX_EOS_TOKENS + 1)},
        {"min_length": -1},
        {"logprobs": request_options.MAX_LOGPROBS + 1},
    ],
)
def test_sampling_out_of_bounds_is_refused(sampling: dict[str, object]) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(
            msgspec.msgpack.encode(sampling), type=request_options.SamplingParams
        )


@pytest.mark.parametrize(
    ("tensor", "size"),
    [
        ({"dtype": "bf16", "shape": [3, 5]}, 30),
        ({"dtype": "f32", "shape": [0, 5]}, 0),
        ({"dtype": "f16", "shape": [1 << 47, 1 << 47]}, 1 << 95),
    ],
)
def test_decode_header_requires_body_size_equal_to_tensor_nbytes(
    tensor: dict[str, object], size: int
) -> None:
    header = msgspec.msgpack.encode(
        {"type": "filler", "measurement_id": 1, "round": 0, "tensor": tensor}
    )
    assert framing.decode_header(header, size, framing.frame_decoder).tensor.nbytes == size
    for wrong in (size - 1, size + 1):
        with pytest.raises(framing.WireError, match="body of"):
            framing.decode_header(header, wrong, framing.frame_decoder)


@pytest.mark.parametrize(
    "tensor",
    [
        {"dtype": "f32", "shape": [3, -5]},
        {"dtype": "fp8", "shape": [3, 5]},
    ],
)
def test_an_invalid_tensor_is_refused(tensor: dict[str, object]) -> None:
    header = msgspec.msgpack.encode(
        {"type": "filler", "measurement_id": 1, "round": 0, "tensor": tensor}
    )
    with pytest.raises(framing.WireError, match="bad header"):
        framing.decode_header(header, 0, framing.frame_decoder)


def test_default_fields_are_omitted_from_encoding() -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(wire.Tensor("f32", (1, 2)))) == {
        "dtype": "f32",
        "shape": [1, 2],
    }
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(request_options.SamplingParams())) == {}
    new_request = wire.NewRequest(1, request_options.SamplingParams(temperature=0))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(new_request)) == {
        "request_id": 1,
        "sampling": {"temperature": 0},
    }


@given(st.binary(max_size=200))
def test_decode_header_raises_only_wire_error_on_random_bytes(data: bytes) -> None:
    try:
        framing.decode_header(data, 0, framing.frame_decoder)
    except framing.WireError:
        return
    assert data, "an empty header is never valid"

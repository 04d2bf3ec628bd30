"""Makes bad messages out of good ones: blind changes of bytes, and changes of values that still
decode. Coverage-guided fuzzers see nothing here, for the decoders are compiled.

Parts are also repeated and nested, which brings out work that grows faster than the input.
"""

import json
import random
import struct
from collections.abc import Sequence
from typing import Any, AnyStr

import msgspec

_NUMBERS = (0, 1, -1, 127, 128, 255, 65535, 2**31 - 1, 2**31, 2**32, 2**48 - 1, 2**48, 2**63 - 1,
            2**63, 2**64 - 1, -(2**63), 0.0, -0.0, 1e308, 5e-324, float("inf"), float("-inf"),
            float("nan"))  # fmt: skip
_TEXTS = ("", "a", "\0", "é" * 40, "/", "..", "%s", "-1", "\u0661", "x" * 600, "\ud7ff", "a" * 5000)
_OTHERS: tuple[Any, ...] = (None, True, False, [], {}, b"", b"\xff" * 33, [[]], {"": None}, [None])
_MAX_GROWTH = 100_000
"""About how many bytes one repetition may add."""


def nested(depth: int) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = [value]
    return value


class Mutator:
    """Inputs for one parser, from examples of what it accepts. The same seed, the same inputs."""

    def __init__(self, seed: int, examples: list[bytes], hostile: Sequence[bytes] = ()) -> None:
        self._random = random.Random(seed)
        self._examples = examples
        self._hostile = hostile

    def next(self) -> bytes:
        chance = self._random
        data = chance.choice(self._examples)
        if self._hostile and chance.random() < 0.02:  # They are large, and so take long.
            data = chance.choice(self._hostile)
        kind = chance.random()
        if kind < 0.03:
            return chance.randbytes(chance.randrange(200))
        if kind < 0.55:
            # It often takes two large values to make work multiply.
            for _ in range(chance.choice((1, 1, 2, 3))):
                data = self._restructure(data)
        if kind >= 0.4:
            for _ in range(chance.choice((1, 1, 1, 2, 4, 16))):
                data = self._scramble(data)
        return data

    def _restructure(self, data: bytes) -> bytes:
        """Change a value within a MessagePack or JSON message."""
        failures = (ValueError, TypeError, OverflowError, RecursionError)
        try:
            return json.dumps(self._change(json.loads(data))).encode(errors="surrogatepass")
        except failures:
            pass  # MessagePack, then.
        try:
            return msgspec.msgpack.encode(self._change(msgspec.msgpack.decode(data)))
        except failures:
            return self._scramble(data)

    def _change(self, value: Any) -> Any:
        chance = self._random
        if isinstance(value, dict) and value and chance.random() < 0.9:
            key = chance.choice(list(value))
            fate = chance.random()
            if fate < 0.1:
                return {k: v for k, v in value.items() if k != key}
            if fate < 0.15:
                return {**value, "unknown": nested(chance.choice((3, 400, 3000)))}
            if fate < 0.18:
                count = self._count_repeats(len(repr((key, value[key]))))
                return value | {f"{key}{number}": value[key] for number in range(count)}
            if fate < 0.21 and isinstance(key, str):
                return {**value, self._repeat(key): value[key]}
            if fate < 0.23:
                return {**value, key: value}
            return {**value, key: self._change(value[key])}
        if isinstance(value, list) and value and chance.random() < 0.9:
            index = chance.randrange(len(value))
            fate = chance.random()
            if fate < 0.1:
                return value[:index] + value[index + 1 :]
            if fate < 0.2:
                return value + [value[index]] * self._count_repeats(len(repr(value[index])))
            return [*value[:index], self._change(value[index]), *value[index + 1 :]]
        return self._value(value)

    def _value(self, value: Any) -> Any:
        chance = self._random
        if isinstance(value, str) and chance.random() < 0.6:
            return self._repeat(value)
        if isinstance(value, str) and chance.random() < 0.5:
            return chance.choice(_TEXTS)
        if isinstance(value, (int, float)) and chance.random() < 0.5:
            return chance.choice(_NUMBERS)
        if isinstance(value, bytes) and chance.random() < 0.5:
            return self._restructure(value) if value else chance.randbytes(40)
        return chance.choice((*_NUMBERS, *_TEXTS, *_OTHERS))

    def _count_repeats(self, size: int) -> int:
        return min(self._random.choice((0, 2, 20, 200, _MAX_GROWTH)), 1 + _MAX_GROWTH // (size + 1))

    def _repeat(self, text: AnyStr) -> AnyStr:
        """Repeat one part of a text, or two equally often, which nests them: "((a)+)+"."""
        chance = self._random
        count = self._count_repeats(1)
        starts = [chance.randint(0, len(text)) for _ in range(chance.choice((1, 2)))]
        for start in sorted(starts, reverse=True):
            part = text[start : start + chance.choice((1, 1, 2, chance.randint(3, 80)))]
            repeated = (part * count)[:_MAX_GROWTH]
            text = text[:start] + repeated + text[start + len(part) :]
        return text

    def _scramble(self, data: bytes) -> bytes:
        chance = self._random
        if not data:
            return chance.randbytes(4)
        index = chance.randrange(len(data))
        fate = chance.randrange(7)
        if fate == 0:
            return (
                data[:index] + bytes([data[index] ^ (1 << chance.randrange(8))]) + data[index + 1 :]
            )
        if fate == 1:
            return data[:index] + chance.randbytes(chance.choice((1, 2, 8))) + data[index:]
        if fate == 2:
            return data[:index]
        if fate == 3:
            return data[:index] + data[index + chance.randrange(1, 9) :]
        if fate == 4:
            big = struct.pack(">I", chance.choice((0, 1, 2**16, 2**31, 2**32 - 1)))
            return data[:index] + big + data[index + 4 :]
        if fate == 5:
            return self._repeat(data)
        other = chance.choice(self._examples)
        return data[:index] + other[chance.randrange(len(other) + 1) :]

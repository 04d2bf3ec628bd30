"""Which changes of weights are seen."""

from pathlib import Path

import pytest

from pxd.models import weight_digests
from pxd.models.weight_digests import PAGE_BYTES, tensor_digests
from pxd.weights.safetensors import read_header

from .files import flip, write_random


def test_in_a_small_file_every_byte_counts(tmp_path: Path) -> None:
    [path, _] = sorted(write_random(tmp_path).glob("*.safetensors"))
    before = tensor_digests(path)
    name, tensor = max(read_header(path).items(), key=lambda item: item[1].nbytes)
    head = path.stat().st_size - sum(each.nbytes for each in read_header(path).values())
    flip(path, head + tensor.data_offsets[0] + 54321, secretly=True)
    after = tensor_digests(path)
    assert {each for each in after if after[each] != before[each]} == {name}


def test_of_a_large_file_pages_of_every_tensor_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weight_digests, "WHOLE_BYTES", 0)
    monkeypatch.setattr(weight_digests, "SAMPLES", 8)
    [path, _] = sorted(write_random(tmp_path).glob("*.safetensors"))
    header = read_header(path)
    head = path.stat().st_size - sum(each.nbytes for each in header.values())
    digests = tensor_digests(path)
    for name, tensor in header.items():
        begin, end = (head + offset for offset in tensor.data_offsets)
        for place in (begin, (begin + end) // 2, end - 1):
            flip(path, place)
            changed = tensor_digests(path)
            assert {each for each in changed if changed[each] != digests[each]} == {name}
            flip(path, place)
    assert tensor_digests(path) == digests
    large = max(header.values(), key=lambda each: each.nbytes)
    flip(path, head + large.data_offsets[0] + 2 * PAGE_BYTES)
    assert tensor_digests(path) == digests

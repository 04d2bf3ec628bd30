"""Whatever `pxd plan` cannot use gets one clear line and exit code 2."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from pxd.cli.commands.plan_inputs import _build_query
from pxd.cli.options import UsageError
from pxd.cluster.records import Device, NodeRecord
from pxd.control.usual_cluster import UsualCluster
from tests.cli.tools import pxd

CARD = {"tflops_fp16": 165.0, "memory_gib": 24, "memory_bandwidth_gbps": 1008}
A = {"id": "a", **CARD}
FIELDS = {
    "hidden_dim": 1024,
    "intermediate_dim": 4096,
    "num_attention_heads": 16,
    "num_kv_heads": 8,
    "vocab_size": 32_000,
    "num_layers": 8,
}
CONFIG = {
    "model_type": "llama",
    "hidden_size": 1024,
    "intermediate_size": 4096,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "num_hidden_layers": 8,
    "vocab_size": 32_000,
}

Refusal = Callable[..., str]


@pytest.fixture
def refusal(tmp_path: Path) -> Refusal:
    """The one line on stderr, for files with these contents and for these options."""

    def run(
        *options: str, cluster: object = None, model: object = None, name: str | None = None
    ) -> str:
        for stem, content in (("cluster", cluster or {"nodes": [A]}), ("model", model or FIELDS)):
            raw = content if isinstance(content, bytes) else json.dumps(content).encode()
            (tmp_path / f"{stem}.json").write_bytes(raw)
        result = pxd(
            *("plan", "--cluster", str(tmp_path / "cluster.json")),
            *(str(tmp_path / "model.json") if name is None else name, *options),
        )
        assert (result.exit_code, result.stdout) == (2, "")
        assert result.stderr.endswith("\n")
        assert result.stderr[:-1].isprintable(), "one line, and nothing that steers a terminal"
        return result.stderr.replace(f"{tmp_path}/", "")

    return run


@pytest.mark.parametrize(
    ("cluster", "line"),
    [
        ({"nodes": [{"id": "a", "machine": "rtx-4900"}]}, "unknown machine 'rtx-4900'"),
        ({"nodes": [{"id": "a", "machine": ["t4", "m4-16"]}]}, "m4-16 is no graphics card"),
        ({"nodes": [{"id": "a", "machine": ["t4"], "num_gpus": 2}]}, "leave out num_gpus"),
        ({"nodes": [{"id": "a", "machine": 4090}]}, "expected a string or a list"),
        ({"nodes": [{"id": "a", "machine": "rtx-4900"}]}, "did you mean rtx-4090"),
        ({"nodes": [{**A, "memory_gib": -24}]}, "nodes[0].memory_gib: expected a number > 0"),
        ({"nodes": [{**A, "memory_gib": float("nan")}]}, "it is not JSON"),
        ({"nodes": [A], "rtt_ms": {"a": {"x": 1}}}, "rtt_ms: there is no machine 'x'"),
        ({"nodes": [A, A]}, "there is another machine 'a'"),
        ({"nodes": "a"}, "nodes: expected a list, got a string"),
        (b'{"nodes":\n [x', "it is not JSON: invalid character at line 2, column 3: 'x'"),
        (b" " * 10_000_000, "is larger than 1 MiB"),
        ({"nodes": [{**A, "count": 2000}, {**A, "id": "b"}]}, "there are more than 2000"),
    ],
)
def test_invalid_cluster_file_exits_2_with_a_one_line_error(
    refusal: Refusal, cluster: Any, line: str
) -> None:
    message = refusal(cluster=cluster)
    assert message.startswith("pxd: cluster.json")
    assert line in message


@pytest.mark.parametrize(
    ("model", "line"),
    [
        ({**FIELDS, "num_layers": 0}, "num_layers"),
        ({**FIELDS, "num_layers": "8"}, "num_layers"),
        ({**CONFIG, "num_hidden_layers": 0}, "num_hidden_layers"),
        ({**FIELDS, "vocab_size": -1}, "vocab_size"),
        ({"nonsense": 1}, "hidden_dim"),
        ([FIELDS], "expected an object, got a list"),
        (b"{", "it is not JSON"),
        (b"[" * 100_000, "model.json"),
        (b'{"a":' * 100_000, "model.json"),
        (b" " * 2_000_000, "is larger than 1 MiB"),
    ],
)
def test_invalid_model_file_exits_2_with_a_one_line_error(
    refusal: Refusal, model: Any, line: str
) -> None:
    message = refusal(model=model)
    assert message.startswith("pxd: model.json")
    assert line in message


@pytest.mark.parametrize(
    ("options", "line"),
    [
        (["--param-ratio", "0"], "--param-ratio must be above 0 and at most 1, not 0"),
        (["--param-ratio", "1.5"], "--param-ratio must be above 0 and at most 1, not 1.5"),
        (["--param-ratio", "nan"], "--param-ratio must be above 0 and at most 1, not nan"),
        (["--kv-ratio", "-1"], "--kv-ratio must be above 0 and at most 1, not -1"),
        (["--param-ratio", "0.9"], "--param-ratio 0.9 and --kv-ratio 0.2 add up to more"),
        (["--what-if", "rtx-4900"], "--what-if: unknown machine 'rtx-4900'"),
        (["--what-if", "t4"] * 9, "--what-if: at most 8 machines at once"),
        (["--cluster", "nowhere.json"], "cannot read nowhere.json: No such file or directory"),
        (["--cluster", "/"], "cannot read /: Is a directory"),
    ],
)
def test_invalid_option_exits_2_with_a_one_line_error(
    refusal: Refusal, options: list[str], line: str
) -> None:
    assert line in refusal(*options)


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("nowhere.json", "cannot read nowhere.json: No such file or directory"),
        ("no such model", "there is no model 'no such model'"),
        ("", "there is no model ''"),
        ("a\x00b.json", "a\ufffdb.json"),
        ("\x1b[31m", "there is no model"),
    ],
)
def test_invalid_model_exits_2_with_a_one_line_error(refusal, name, line):
    assert line in refusal(name=name)


def test_a_cluster_file_needs_a_model() -> None:
    result = pxd("plan", "--cluster", "home.json")
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr == ("pxd: --cluster needs a model\n")


def test_unknown_strategy_exits_2() -> None:
    result = pxd("plan", "--strategy", "magic")
    assert result.exit_code == 2
    assert "magic" in result.stderr


def test_a_missing_engine_is_not_blamed_on_memory() -> None:
    node = NodeRecord(id="a", name="a", devices=(Device(executors=("llama.cpp",), offer=1 << 35),))
    with pytest.raises(UsageError, match=r"no machine has an engine .*install torch"):
        _build_query("all-minilm", UsualCluster([node], [node]))


def test_family_without_a_size_lists_its_sizes(tmp_path: Path) -> None:
    path = tmp_path / "home.json"
    path.write_text(json.dumps({"nodes": [A]}))
    result = pxd("plan", "gpt-oss", "--cluster", str(path))
    assert result.exit_code == 2
    assert "gpt-oss:120b or gpt-oss:20b" in result.stderr

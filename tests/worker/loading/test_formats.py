"""Tries each format of weights on each executor, and compares with the table in the README."""

import re
from functools import partial
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from pxd.doctor.full.models import DEMO_DIRECTORY  # noqa: E402
from tests.backends.pipeline import Pipeline  # noqa: E402
from tests.backends.rewritten import Tensors, save_changed, scores, scores_of  # noqa: E402
from tests.backends.stored_formats import FORMATS, Format  # noqa: E402
from tests.e2e.daemons import cluster  # noqa: E402
from tests.support.torch_models import make_torch_model  # noqa: E402
from tests.worker.loading.quantized_models import _EXPERTS, _coded, in_mxfp4, stored_as  # noqa: E402

pytestmark = pytest.mark.slow

README = Path(__file__).resolve().parents[3] / "pxd" / "executors" / "README.md"
LAYERS = 2
TOLERANCE = {"yes": 1e-3, "dequantised": 1e-3, "as 8 bits": 0.5}
"""How far log probabilities may be off. Rounding to 8 bits changes them a little."""

MXFP4 = "MXFP4 of gpt-oss"


def table() -> dict[str, str]:
    """What each row says of MLX."""
    section = README.read_text().partition("\n## Quantized weights")[2]
    return dict(re.findall(r"^\| (.*) \| (yes|as 8 bits) \|$", section, re.M))


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """One model shares its embedding with the output, the other does not."""
    directory = tmp_path_factory.mktemp("models")
    sizes = {
        "hidden_size": 128,
        "intermediate_size": 256,
        "head_dim": 32,
        "num_hidden_layers": LAYERS,
    }
    return [
        make_torch_model(name, directory / name, **sizes, tie_word_embeddings=tied)
        for name, tied in (("llama", True), ("qwen3", False))
    ]


def check(name: str, stored: Path, meant: Path) -> None:
    """Compare the logprobs of all executors with those from the plain weights that are meant."""
    wanted = scores(meant, ["torch"], [], LAYERS)
    for kind, cell in (("mlx", table()[name]), ("torch", "dequantised")):
        pipeline = Pipeline.load(stored, LAYERS, [1], kinds=[kind])
        reported = {info.capabilities.is_requantized for info in pipeline.infos}
        assert reported == {cell == "as 8 bits"}
        got = scores_of(pipeline)
        both = wanted.keys() & got.keys()
        assert len(both) > len(wanted) / 2
        off = max(abs(got[token] - wanted[token]) for token in both)
        assert off < TOLERANCE[cell], kind
        assert cell != "as 8 bits" or off > TOLERANCE["yes"], f"{kind} keeps the values"


CASES = [(name, each) for name, formats in FORMATS.items() for each in formats]


@pytest.mark.parametrize("number", range(len(CASES)), ids=[name for name, _ in CASES])
def test_quantized_formats_match_logprobs_of_dequantized_weights(
    number: int, models: list[Path], tmp_path: Path
) -> None:
    name, form = CASES[number]
    base = models[number % 2]
    stored = save_changed(
        base, lambda *each: stored_as(form, *each), form.said, tmp_path / "stored"
    )
    meant = save_changed(base, lambda *each: _meant(form, *each), None, tmp_path / "meant")
    check(name, stored, meant)


@pytest.mark.parametrize(
    ("architecture", "name"), [("qwen3_moe", "AWQ"), ("mixtral", "MXFP4 of compressed-tensors")]
)
def test_quantized_moe_experts_match_dequantized_logprobs(
    architecture: str, name: str, tmp_path: Path
) -> None:
    base = make_torch_model(architecture, tmp_path / "base", num_hidden_layers=LAYERS)
    [form], which = FORMATS[name], r"(_proj|w\d)\.weight$"
    stored = save_changed(base, partial(stored_as, form), form.said, tmp_path / "stored", which)
    check(name, stored, save_changed(base, partial(_meant, form), None, tmp_path / "meant", which))


def _meant(form: Format, module: str, weight: Any) -> Tensors:
    return {f"{module}.weight": form.change(weight)[1]}


def test_gpt_oss_mxfp4_experts_match_dequantized_logprobs(tmp_path: Path) -> None:
    kinds = ["sliding_attention", "full_attention"]
    sizes = {"num_hidden_layers": LAYERS, "layer_types": kinds}
    base = make_torch_model("gpt_oss", tmp_path / "base", **sizes)

    meant = save_changed(
        base, lambda name, weight: {name: _coded(weight)[2]}, None, tmp_path / "meant", _EXPERTS
    )
    check(MXFP4, in_mxfp4(base, tmp_path / "stored"), meant)


def test_readme_table_lists_all_weight_formats() -> None:
    assert table().keys() == {*FORMATS, MXFP4}


def test_pxd_show_reports_the_conversion_of_fp8(tmp_path: Path) -> None:
    form = next(form for name, form in CASES if name.startswith("FP8"))
    stored = save_changed(DEMO_DIRECTORY, partial(stored_as, form), form.said, tmp_path / "fp8")
    with cluster(tmp_path, ["anna"], "--model", str(stored)) as [daemon]:
        assert "Weights: rounded to 8-bit integers on MLX" in daemon.pxd("show").stdout

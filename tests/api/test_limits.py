"""The table of limits in `pxd/api/README.md` is true and complete."""

import importlib
import re
from pathlib import Path

import pytest

import pxd

PACKAGE = Path(pxd.__file__).parent
TABLE = (PACKAGE / "api/README.md").read_text().split("\n## Limits\n")[1].split("\n## ")[0]
ROWS = {name: value for value, name in re.findall(r"\| ([^|]+) \|[^|]+\| `([\w.]+)` \|\n", TABLE)}
UNITS = {"": 1, "s": 1, "KiB": 1 << 10, "MiB": 1 << 20}

ON_THE_WAY = (
    *("api/**/*.py", "serving/requests/**/*.py", "wire.py", "bounds.py", "*_options.py"),
    *(
        "serving/pipeline/head*.py",
        "pipeline/head*.py",
        "pipeline/request_table.py",
        "pipeline/submission.py",
    ),
    *(
        "chat/tokenization/tokenizer*.py",
        "chat/tools/tool*.py",
        "chat/grammars.py",
        "chat/templates.py",
    ),
    *("chat/schemas.py", "chat/tools/argument_types.py", "chat/reasoning.py"),
)
"""The code that a request passes."""
BOUND = re.compile(r"_?(MAX|MOST|LONGEST)(_\w+)?|\w+_(TIMEOUT|DEADLINE)_S")
SHARED = ("fields", "sampling_params", "response_format", "tool_choice", "message_content")
"""The modules with fields of several dialects."""
UNNOTICED = {
    # It only changes which events keep a stream alive.
    "_MAX_BARE_PINGS",
    # They divide work among steps and frames.
    *(
        "MAX_DRAFT_TOKENS",
        "MAX_MTP_TOKENS",
        "MAX_MTP_ROWS",
        "MAX_SCORED",
        "MAX_VECTORS",
        "MAX_SAMPLES",
        "MAX_COPY_BLOCKS",
        "MAX_OFFLOADED_BLOCKS",
        "MAX_EVICTED",
    ),
    *("MAX_WEIGHTS_BYTES", "MAX_COUNT", "MAX_NAME"),
    # They limit advice, and settings.
    *("_MAX_SUGGESTIONS", "MAX_REPLICAS", "MAX_PARALLEL"),
    # They choose a pipeline, or when to try another.
    "MAX_CACHED_SLOWDOWN",
    *("MAX_PREFIXES", "MAX_PREFIX_BLOCKS", "MAX_PREFIX_SLACK", "MAX_MOVES", "MAX_FAILOVERS"),
    *("SUBMIT_TIMEOUT_S", "REFUSAL_TIMEOUT_S"),
    # They limit what a node does and remembers after requests have ended.
    *("MAX_ORPHAN_CANCELLATIONS", "MAX_IDLE_DEMANDS", "MAX_FAILED_PROMPTS", "MAX_CULPRITS"),
    "LAST_REPORT_TIMEOUT_S",
    # Another way gives the same result.
    *("_MAX_ENUMERATED", "_MAX_COMPARED_CHARS", "MAX_CHARGE_S"),
    *("MAX_SHORT_JOB_BYTES", "MAX_NOTICE", "_MAX_ERROR", "MAX_REASON", "MAX_RETAINED_BYTES"),
    # Nothing real comes near them.
    *("MAX_EOS_TOKENS", "MAX_MARKER_LENGTH", "MAX_REQUEST_ID", "MAX_DEVICES", "_MAX_CLOCK_SKEW_S"),
}
"""Bounds that do not change what a client gets."""


@pytest.mark.parametrize("name", ROWS)
def test_each_limit_constant_matches_the_readme_table(name: str) -> None:
    module, _, constant = name.rpartition(".")
    number, _, unit = ROWS[name].replace(",", "").partition(" ")
    assert (
        getattr(importlib.import_module(f"pxd.{module}"), constant) == float(number) * UNITS[unit]
    )


def test_every_client_visible_limit_is_in_the_readme_table() -> None:
    found = {
        ".".join((*file.relative_to(PACKAGE).with_suffix("").parts, name))
        for pattern in ON_THE_WAY
        for file in PACKAGE.glob(pattern)
        for names in re.findall(r"^([A-Z_, ]+) = ", file.read_text(), re.MULTILINE)
        for name in names.split(", ")
        if BOUND.fullmatch(name)
    }
    assert {name.rpartition(".")[2] for name in found - ROWS.keys()} == UNNOTICED


def test_request_fields_use_no_literal_max_length() -> None:
    for file in (
        *(PACKAGE / f"api/parsing/{name}.py" for name in SHARED),
        *PACKAGE.glob("api/dialects/*.py"),
    ):
        assert not re.findall(r"max_length=\d.*", file.read_text()), file.name

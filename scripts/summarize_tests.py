"""Prints one summary for all parts of `scripts/test`, and fails if any of them did.

The argument is a directory. It holds each part's exit status in NAME.status, and the JUnit report
of each pytest run in NAME.xml.
"""

import ast
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

PYTEST_TESTS_FAILED = 1


@dataclass
class Outcomes:
    """Tests are kept by id, because several parts may report the same skipped or broken module."""

    passed: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    skip_reasons: dict[str, str] = field(default_factory=dict)


def _node_id(case: ElementTree.Element) -> str:
    """Return the argument with which pytest runs this test, or this module, again."""
    name = case.attrib["name"]
    parts = (case.get("classname") or name).split(".")
    classes = [part for part in parts if part[:1].isupper()]
    path = "/".join(part for part in parts if part not in classes) + ".py"
    if not case.get("classname"):
        return path
    return "::".join([path, *classes, name])


def _skip_reason(skipped: ElementTree.Element) -> str:
    reason = skipped.attrib["message"]
    if reason == "collection skipped" and skipped.text:
        _file, _line, reason = ast.literal_eval(skipped.text)
        reason = reason.removeprefix("Skipped: ")
    if reason.startswith("could not import 'llama_cpp'"):
        # The only package without which the setup goes on.
        return "llama.cpp is missing: install a C++ compiler, then run `scripts/setup dev`"
    return reason


def _read_part(status_file: Path) -> Outcomes:
    """Read a part's results. A failure that no test accounts for counts as one failed test."""
    outcomes = Outcomes()
    report = status_file.with_suffix(".xml")
    if report.exists():
        # The test during which pytest was interrupted has no name.
        for case in ElementTree.parse(report).iterfind(".//testcase[@name]"):
            skipped = case.find("skipped")
            if case.find("failure") is not None or case.find("error") is not None:
                outcomes.failed.add(_node_id(case))
            elif skipped is not None:
                outcomes.skip_reasons[_node_id(case)] = _skip_reason(skipped)
            else:
                outcomes.passed.add(_node_id(case))
    status = int(status_file.read_text())
    is_explained = status == PYTEST_TESTS_FAILED and bool(outcomes.failed)
    if status != 0 and not is_explained:
        outcomes.failed.add(f"{status_file.stem} (exit status {status})")
    return outcomes


def summarize(results: Path) -> int:
    """Print the summary, and return the exit status for `scripts/test`."""
    total = Outcomes()
    for status_file in sorted(results.glob("*.status")):
        part = _read_part(status_file)
        total.passed |= part.passed
        total.failed |= part.failed
        total.skip_reasons |= part.skip_reasons
    print("\n==> summary")
    for reason, count in Counter(total.skip_reasons.values()).most_common():
        print(f"SKIPPED [{count}] {reason}")
    for name in sorted(total.failed):
        print(f"FAILED {name}")
    num_skipped = len(total.skip_reasons)
    print(f"{len(total.passed)} passed, {len(total.failed)} failed, {num_skipped} skipped")
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(summarize(Path(sys.argv[1])))

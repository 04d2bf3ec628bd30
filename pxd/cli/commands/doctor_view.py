"""Draws the findings of `pxd doctor`, each with a symbol and a remedy."""

from collections import Counter

from rich.console import Group
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from pxd.cli import output
from pxd.doctor.findings import DoctorReport, Finding
from pxd.views.formats import clean, plural
from pxd.views.tables import AMBER, BLUE, GREEN, GREY, RED

_SYMBOLS = {"ok": "✓", "note": "·", "warning": "!", "problem": "✗"}
_COLORS = {"ok": GREEN, "note": BLUE, "warning": AMBER, "problem": RED}


def show(report: DoctorReport) -> None:
    """Write the report to standard output."""
    output.show(_heading(report), Text(), _table(report), Text(), _summary(report))


def _heading(report: DoctorReport) -> Text:
    alone = "" if report.daemon else "  no node responded; checked only this machine"
    return Text.assemble(
        ("pxd doctor", f"bold {BLUE}"),
        (f"  {clean(report.node)}", "bold"),
        (f"  pxd {clean(report.version)}", GREY),
        (alone, AMBER),
    )


def _table(report: DoctorReport) -> Table:
    table = Table.grid(padding=(0, 1, 0, 0))
    table.add_column(no_wrap=True)
    table.add_column(no_wrap=True)
    table.add_column()
    previous_check = ""
    for finding in report.findings:
        color = _COLORS[finding.level]
        label = "" if finding.check == previous_check else finding.check
        previous_check = finding.check
        table.add_row(
            Text(_SYMBOLS[finding.level], f"bold {color}"),
            Text(clean(label), GREY),
            _body(finding),
        )
    return table


def _body(finding: Finding) -> Group:
    loud = finding.level in ("warning", "problem")
    color = _COLORS[finding.level] if loud else ""
    parts: list[Text | Padding] = [Text(clean(finding.text), color)]
    parts += [Padding.indent(Text(clean(line), GREY), 2) for line in finding.details]
    if finding.remedy:
        parts.append(Padding.indent(_remedy(finding.remedy, loud=loud), 2))
    return Group(*parts)


def _remedy(remedy: str, *, loud: bool) -> Table:
    """Draw a remedy. Its first line is an instruction, and the others are commands to copy."""
    instruction, *commands = remedy.split("\n")
    grid = Table.grid()
    grid.add_column(no_wrap=True)
    grid.add_column()
    text = Text(clean(instruction), "" if loud else GREY)
    grid.add_row(Text("→ ", "bold" if loud else GREY), text)
    for command in commands:
        grid.add_row("", Text(f"  {clean(command)}", BLUE))
    return grid


def _summary(report: DoctorReport) -> Text:
    counts = Counter(finding.level for finding in report.findings)
    worst = next((level for level in ("problem", "warning") if counts[level]), "ok")
    parts = [plural(counts[level], level) for level in ("problem", "warning") if counts[level]]
    text = Text(", ".join(parts) or "no problems found", f"bold {_COLORS[worst]}")
    return text.append(f"  {report.seconds:.1f} s", GREY)

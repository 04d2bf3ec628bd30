"""Draws the findings of `pxd doctor`, each with a symbol and a remedy."""

from collections import Counter

from rich.console import Group
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from pxd.cli import output
from pxd.doctor.findings import DoctorReport, Finding
from pxd.views.formats import pluralize, sanitize
from pxd.views.messages import sanitize_message
from pxd.views.tables import AMBER, BLUE, GREEN, GREY, RED

_SYMBOLS = {"ok": "✓", "note": "·", "warning": "!", "problem": "✗"}
_COLORS = {"ok": GREEN, "note": BLUE, "warning": AMBER, "problem": RED}
_LABELS = {"node": "pxd", "nodes": "machines"}


def show(report: DoctorReport, *, show_all: bool) -> None:
    """Print the report. Unless `show_all`, leave out the findings that call for no action."""
    shown = [finding for finding in report.findings if show_all or _calls_for_action(finding)]
    output.show(_render_heading(report), Text())
    if shown:
        output.show(_render_table(shown), Text())
    output.show(_render_summary(report))
    if num_hidden := len(report.findings) - len(shown):
        output.show(Text(f"`--json` shows {pluralize(num_hidden, 'more finding')}.", GREY))


def _calls_for_action(finding: Finding) -> bool:
    return finding.level in ("warning", "problem") or bool(finding.remedy)


def _render_heading(report: DoctorReport) -> Text:
    no_node_note = "" if report.daemon else "  not responding; checked only this machine"
    return Text.assemble(
        ("pxd doctor", f"bold {BLUE}"),
        (f"  {sanitize(report.node)}", "bold"),
        (f"  pxd {sanitize(report.version)}", GREY),
        (no_node_note, AMBER),
    )


def _render_table(findings: list[Finding]) -> Table:
    table = Table.grid(padding=(0, 1, 0, 0))
    table.add_column(no_wrap=True)
    table.add_column(no_wrap=True)
    table.add_column()
    for finding in findings:
        color = _COLORS[finding.level]
        label = _LABELS.get(finding.check, finding.check)
        table.add_row(
            Text(_SYMBOLS[finding.level], f"bold {color}"),
            Text(f"{sanitize(label)}:", GREY),
            _render_body(finding),
        )
    return table


def _render_body(finding: Finding) -> Group:
    is_severe = finding.level in ("warning", "problem")
    color = _COLORS[finding.level] if is_severe else ""
    parts: list[Text | Padding] = [Text(sanitize_message(finding.text), color)]
    parts += [Padding.indent(Text(sanitize(line), GREY), 2) for line in finding.details]
    if finding.remedy:
        parts.append(Padding.indent(_render_remedy(finding.remedy, is_severe=is_severe), 2))
    return Group(*parts)


def _render_remedy(remedy: str, *, is_severe: bool) -> Table:
    """Draw a remedy. Its first line is an instruction, and the others are commands to copy."""
    instruction, *commands = remedy.split("\n")
    grid = Table.grid()
    grid.add_column(no_wrap=True)
    grid.add_column()
    text = Text(sanitize(instruction), "" if is_severe else GREY)
    grid.add_row(Text("→ ", "bold" if is_severe else GREY), text)
    for command in commands:
        grid.add_row("", Text(f"  {sanitize(command)}", BLUE))
    return grid


def _render_summary(report: DoctorReport) -> Text:
    counts: Counter[str] = Counter(finding.level for finding in report.findings)
    levels = [level for level in ("problem", "warning") if counts[level]]
    worst = levels[0] if levels else "ok"
    parts = [pluralize(counts[level], level) for level in levels]
    text = Text(", ".join(parts) or "no problems found", f"bold {_COLORS[worst]}")
    return text.append(f"  {report.seconds:.1f} s", GREY)

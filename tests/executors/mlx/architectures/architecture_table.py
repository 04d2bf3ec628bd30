"""Makes the table of what mlx-lm's architectures can do in pxd, by trying each of them.

    python -m tests.executors.mlx.architectures.architecture_table [ARCHITECTURE …]

With names only their rows are made anew. Every architecture is tried in a process of its own, for
the reason given in `tests.support.tiny_models`.
"""

import ast
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import msgspec

from tests.support.tiny_configs import CONFIGS

ROOT = Path(__file__).resolve().parents[4]
TABLE = ROOT / "pxd" / "executors" / "mlx" / "ARCHITECTURES.md"
TIMEOUT_S = 900
REASON_CHARACTERS = 200

HEADER = """\
# The architectures of mlx-lm {version} in pxd

Made by `scripts/check architectures mlx`, which builds a tiny model of every architecture and cuts
it into one, two and three stages: their logits must be those of mlx-lm's unsplit model bit for bit,
and so must the tokens.

- **Cuts**: where a model may be divided among nodes: before any layer, only before some (named for
  the tiny model), or nowhere, which means that it is served whole.
- **Batches**: requests decode together, each with the tokens it gets alone; without, one after the
  other in each step.
- **Prefixes**: prefix caching works: a hit in memory or on disk gives the computed answer bit for
  bit, with a prompt beyond the model's windows and what its indexer picks.
- **Drafts**: speculative decoding works: draft tokens are verified in one step.
- **As transformers**: logits are those of transformers' own model, from files that it wrote, with
  its configuration in the new form and in that of before version 5, at positions beyond 1,000 too.
  `refused` is a model whose files or settings mlx-lm's code would not follow, `-` one that was not
  compared, since transformers does not run it.

Other names for some of them: {aliases}.

"""


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """What was found. `cuts` None: it does not run at all, for `reason`."""

    name: str
    layers: int = 0
    cuts: tuple[int, ...] | None = None
    batches: bool = False
    prefixes: bool = False
    draft_tokens: bool = False
    reference: str = "-"
    reason: str = ""

    @property
    def where(self) -> str:
        if self.cuts is None:
            return "does not run"
        if not self.cuts:
            return "nowhere"
        if self.cuts == tuple(range(1, self.layers)):
            return "any layer"
        return f"{', '.join(map(str, self.cuts))} of {self.layers}"

    @property
    def line(self) -> str:
        marks = [
            "yes" if mark else "-" for mark in (self.batches, self.prefixes, self.draft_tokens)
        ]
        reason = self.reason.replace("|", r"\|")
        return f"| {' | '.join((self.name, self.where, *marks, self.reference, reason))} |"


def _package() -> Path:
    """Where mlx-lm is; nothing of it is imported."""
    spec = find_spec("mlx_lm")
    assert spec is not None
    assert spec.origin is not None
    return Path(spec.origin).parent


def architectures() -> list[str]:
    """Modules of mlx-lm that have a model."""
    found = []
    for path in (_package() / "models").glob("*.py"):
        names = [node.name for node in ast.parse(path.read_text()).body if _is_class(node)]
        if "Model" in names:
            found.append(path.stem)
    return sorted(found)


def aliases() -> dict[str, str]:
    """Names of models that mlx-lm runs with the code of another one."""
    for node in ast.parse((_package() / "utils.py").read_text()).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "MODEL_REMAPPING":
            found: dict[str, str] = ast.literal_eval(node.value)
            return found
    raise AssertionError("mlx-lm has no MODEL_REMAPPING any more")


def _is_class(node: ast.stmt) -> bool:
    return isinstance(node, ast.ClassDef)


def lines_of(table: str) -> dict[str, str]:
    """Name to the line of each row."""
    lines = [line for line in table.splitlines() if line.startswith("| ")]
    return {line.split(" | ")[0].removeprefix("| "): line for line in lines[2:]}


def cells(table: str) -> dict[str, list[str]]:
    """Name to the other columns of each row."""
    return {
        name: [cell.strip() for cell in line.split(" |")[1:-1]]
        for name, line in lines_of(table).items()
    }


def render(lines: Mapping[str, str]) -> str:
    titles = "| Architecture | Cuts | Batches | Prefixes | Drafts | As transformers | Why not |"
    rows = [lines[name] for name in sorted(lines, key=str.lower)]
    body = "\n".join([titles, "| --- | --- | --- | --- | --- | --- | --- |", *rows])
    others = ", ".join(f"{name} ({code})" for name, code in sorted(aliases().items()))
    return HEADER.format(version=version("mlx-lm"), aliases=others) + body + "\n"


def _run(*module: str) -> str:
    """The last line that a module prints. Raises `AssertionError` where it fails."""
    with tempfile.TemporaryDirectory() as directory:
        result = subprocess.run(
            [sys.executable, "-m", *(part.format(directory) for part in module)],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    assert result.returncode == 0, f"{module}: {result.returncode}\n{result.stderr[-3000:]}"
    return result.stdout.splitlines()[-1]


def try_out(name: str) -> Row:
    """Raises `AssertionError` where a model computes something else in stages."""
    check = (
        "tests.support.without_torch",
        "tests.executors.mlx.architectures.architecture_check",
        name,
        "{}",
        "--row",
    )
    row = msgspec.json.decode(_run(*check), type=Row)
    return msgspec.structs.replace(row, reference=reference_of(name))


def reference_of(name: str) -> str:
    return _run("tests.executors.mlx.architectures.architecture_reference", name, "{}")


def main(names: Sequence[str]) -> int:
    wanted = list(names) or sorted(set(CONFIGS) & set(architectures()), key=str.lower)
    lines = lines_of(TABLE.read_text()) if names and TABLE.exists() else {}
    failures = []
    with ThreadPoolExecutor(os.cpu_count() or 1) as pool:
        for name, future in [(name, pool.submit(try_out, name)) for name in wanted]:
            try:
                lines[name] = future.result().line
                print(lines[name], flush=True)
            except (AssertionError, subprocess.TimeoutExpired) as error:
                failures.append(name)
                print(f"| {name} | FAILED | {error}", flush=True)
    if failures:
        print(f"no table: {', '.join(failures)} failed", file=sys.stderr)
        return 1
    TABLE.write_text(render(lines))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

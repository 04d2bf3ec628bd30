"""Makes the table of what mlx-lm's and mlx-vlm's architectures can do in pxd, by trying each.

    python -m tests.backends.mlx.architectures.architecture_table [ARCHITECTURE …]

With names only their rows are made anew. Every architecture is tried in a process of its own, for
the reason given in `tests.support.tiny_models`.
"""

import ast
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import msgspec

from pxd.backends.mlx.extra_models.vlm_refusals import NOT_CHAT, UNSUPPORTED_CHAT
from tests.support.tiny_configs import CONFIGS
from tests.support.tiny_vlm_models import CHANGES as VLM_CHANGES

ROOT = Path(__file__).resolve().parents[4]
TABLE = ROOT / "pxd" / "backends" / "mlx" / "ARCHITECTURES.md"
TIMEOUT_S = 900
REASON_CHARACTERS = 200

HEADER = """\
# The architectures of mlx-lm {version} and mlx-vlm {vlm_version} in pxd

Made by `scripts/check architectures mlx`, which builds a tiny model of every architecture and cuts
it into one, two and three stages: their logits must be those of mlx-lm's unsplit model bit for bit,
and so must the tokens. pxd takes a family from [mlx-lm](#mlx-lm) if that has it, and else from
[mlx-vlm](#mlx-vlm).

- **Cuts**: where a model may be divided among nodes: before any layer, only before some (named for
  the tiny model), or nowhere, which means that it is served whole.
- **Batches**: requests decode together, each with the tokens it gets alone; without, one after the
  other in each step.
- **Prefixes**: prefix caching works: a hit in memory or on disk gives the computed answer bit for
  bit, with a prompt beyond the model's windows and what its indexer picks.
- **Drafts**: speculative decoding works: draft tokens are verified in one step.
- **As transformers**: logits are those of transformers' own model, from files that it wrote, with
  its configuration in the new form and in that of before version 5, at positions beyond 1,000 too.
  With another `sliding_window`, `layer_types`, rope scaling or `rope_interleave`, the model must
  still give those logits, or be refused.
  `refused` is a model whose files or settings the library's code would not follow, `-` one that was
  not compared, since transformers does not run it with the tiny model's settings.

## mlx-lm

Other names for some of them: {aliases}.

"""
VLM_HEADER = """\
## mlx-vlm

These need the extra `vlm`, and pxd runs only their language models: it refuses images for them.
Besides the checks above, the whole model, its smallest stages and a padded batch are compared with
one pass of mlx-vlm alone, within 0.002. Cache hits are compared within 0.0001. mlx-vlm also runs
the variant of glm_moe_dsa whose layers share an indexer, which is cut only before layers that have
their own.

"""
NOT_CHAT_HEADER = """\
## Not chat models

pxd refuses these packages of mlx-vlm by name. It runs BERT and its relatives as embedding models.

"""
TITLES = "| Architecture | Cuts | Batches | Prefixes | Drafts | As transformers | Why not |"
RULE = "| --- | --- | --- | --- | --- | --- | --- |"

_FILE_ACCESS = re.compile(
    r"(?<![\w.])(open|exec|__import__)\(|\b(mx|np|json)\.load\(|\.read_(text|bytes)\(|memmap"
    r"|from_pretrained\(|_download\(|import_module\(|subprocess|import requests|urlopen"
)
_RELATIVE_IMPORT = re.compile(r"from \.\.(\w+)")
_PROCESSORS = re.compile(r"process|tokeniz|convert|feature_extractor")
"""Modules that prepare inputs or convert checkpoints. pxd calls none of them."""
REVIEWED_FILE_ACCESS = {
    "lfm3_audio/codec.py": "runs only to generate speech",
    "minicpmo/vocoder.py": "runs only to generate speech",
    "qwen4_exp/ple_storage.py": "needs ple_storage (refused) or model_path (dropped)",
}
"""The modules of chat models that open, fetch or run something, and why config.json cannot."""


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


def _package(name: str = "mlx_lm") -> Path:
    """Where a library is; nothing of it is imported."""
    spec = find_spec(name)
    assert spec is not None
    assert spec.origin is not None
    return Path(spec.origin).parent


def architectures() -> list[str]:
    """Modules of mlx-lm that define or import a model."""
    found = []
    for path in (_package() / "models").glob("*.py"):
        nodes = ast.parse(path.read_text()).body
        names = [node.name for node in nodes if isinstance(node, ast.ClassDef)]
        for node in nodes:
            if isinstance(node, ast.ImportFrom):
                names += [alias.asname or alias.name for alias in node.names]
        if "Model" in names:
            found.append(path.stem)
    return sorted(found)


def vlm_families() -> set[str]:
    """The names for which pxd finds code in mlx-vlm, and none in mlx-lm."""
    packages = {path.parent.name for path in _package("mlx_vlm").glob("models/*/__init__.py")}
    # `get_mlx_lm_classes` runs these with mlx-lm's code for another model.
    adapted = {"idefics3", "smolvlm", "qwen3_5_text", "qwen3_5_moe_text"}
    of_mlx_lm = {*architectures(), *aliases(), *adapted}
    # Other names count only if they lead to a package that would otherwise never be tried.
    other_names = {name for name, code in aliases("mlx_vlm").items() if code in of_mlx_lm}
    return (packages | other_names) - of_mlx_lm


def find_unclassified() -> list[str]:
    """Say what a new release of either library has brought that nobody has looked at yet."""
    not_chat = {name for names in NOT_CHAT.values() for name in names}
    classified = {*VLM_CHANGES, *UNSUPPORTED_CHAT, *not_chat}
    faults = [
        f"mlx-lm's {name} needs a tiny model in tests/support/tiny_configs.py"
        for name in set(architectures()) - CONFIGS.keys()
    ]
    faults += [
        f"mlx-vlm's {name} needs a tiny model in tests/support/tiny_vlm_models.py, or a line in "
        "pxd/backends/mlx/extra_models/vlm_refusals.py"
        for name in vlm_families() - classified
    ]
    faults += [f"{name} is gone, or now mlx-lm's" for name in classified - vlm_families()]
    faults += [
        f"mlx-vlm's {module} opens, fetches or runs something: refuse the settings that lead there "
        "(FILE_SETTINGS), and add it to REVIEWED_FILE_ACCESS"
        for module in _find_file_access() - REVIEWED_FILE_ACCESS.keys()
    ]
    return sorted(faults)


def _find_file_access() -> set[str]:
    """Search the packages that pxd runs, and those that they import from."""
    models = _package("mlx_vlm") / "models"
    found = set()
    visited = set()
    other_names = aliases("mlx_vlm")
    pending = {"glm_moe_dsa", *(other_names.get(name, name) for name in VLM_CHANGES)}
    while pending:
        package = pending.pop()
        visited.add(package)
        for path in (models / package).rglob("*.py"):
            if _PROCESSORS.search(path.name):
                continue
            source = path.read_text()
            pending |= set(_RELATIVE_IMPORT.findall(source)) - visited
            if _FILE_ACCESS.search(source):
                found.add(str(path.relative_to(models)))
    return found


def aliases(library: str = "mlx_lm") -> dict[str, str]:
    """Names of models that a library runs with the code of another one."""
    for node in ast.parse((_package(library) / "utils.py").read_text()).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "MODEL_REMAPPING":
            found: dict[str, str] = ast.literal_eval(node.value)
            return found
    raise AssertionError(f"{library} has no MODEL_REMAPPING any more")


def lines_of(table: str) -> dict[str, str]:
    """Name to the line of each row."""
    lines = [line for line in table.splitlines() if line.startswith("| ")]
    rows = [line for line in lines if line not in (TITLES, RULE)]
    return {line.split(" | ")[0].removeprefix("| "): line for line in rows}


def cells(table: str) -> dict[str, list[str]]:
    """Name to the other columns of each row."""
    return {
        name: [cell.strip() for cell in line.split(" |")[1:-1]]
        for name, line in lines_of(table).items()
    }


def render(lines: Mapping[str, str]) -> str:
    def format_table(names: set[str]) -> str:
        return "\n".join([TITLES, RULE, *(lines[name] for name in sorted(names, key=str.lower))])

    of_vlm = lines.keys() & {*VLM_CHANGES, *UNSUPPORTED_CHAT}
    others = ", ".join(f"{name} ({code})" for name, code in sorted(aliases().items()))
    header = HEADER.format(
        version=version("mlx-lm"), vlm_version=version("mlx-vlm"), aliases=others
    )
    not_chat = [f"- A model that {what}: {', '.join(names)}." for what, names in NOT_CHAT.items()]
    sections = [
        header + format_table(lines.keys() - of_vlm),
        VLM_HEADER + format_table(of_vlm),
        NOT_CHAT_HEADER + "\n".join(not_chat),
    ]
    return "\n\n".join(sections) + "\n"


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
    if name in UNSUPPORTED_CHAT:
        return Row(name=name, reason=UNSUPPORTED_CHAT[name])
    check = (
        "tests.support.without_torch",
        "tests.backends.mlx.architectures.architecture_check",
        name,
        "{}",
        "--row",
    )
    row = msgspec.json.decode(_run(*check), type=Row)
    return msgspec.structs.replace(row, reference=reference_of(name))


def reference_of(name: str) -> str:
    return _run("tests.backends.mlx.architectures.architecture_reference", name, "{}")


def main(names: Sequence[str]) -> int:
    if faults := find_unclassified():
        print("\n".join(faults), file=sys.stderr)
        return 1
    everything = {*architectures(), *VLM_CHANGES, *UNSUPPORTED_CHAT}
    wanted = list(names) or sorted(everything, key=str.lower)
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

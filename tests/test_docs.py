"""The guides are current: their commands work, and their generated parts match the code."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer
from msgspec.structs import replace
from typer.testing import CliRunner

from pxd import docs
from pxd.api.app import create_app
from pxd.cli.commands.guide_view import render_guide
from pxd.cli.commands.node.config_file import find_config_option, validate_option
from pxd.cli.main import app
from pxd.cluster.records import NodeRecord
from pxd.models.catalog import catalog, expand_quantized_name, find_catalog_entry
from scripts.lib import docs as generator
from scripts.lib.split_report import count_losses, draw_chart, read_runs
from tests.api.fakes import FakeDaemon
from tests.e2e.daemons import cluster
from tests.support.markers import extended_except
from tests.support.pages import PAGES, ROOT

OUTDATED = "run scripts/docs"
FENCED = re.compile(r"^```(?:sh|console)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^(?:\$ |sudo |\w+=\S+ )*pxd (.*)", re.MULTILINE)
SHORT_NAME = re.compile(r"(?<![\w/])(?:[a-z][\w.-]*:\d+[bm]|glm-[\d.]+-flash)\b")


def split(line: str) -> list[str]:
    return shlex.split(re.split(r" [<>|] ", line)[0], comments=True)


def examples(text: str) -> Iterator[list[str]]:
    """The arguments of the commands in code blocks, which people copy."""
    for block in FENCED.findall(text):
        yield from map(split, COMMAND.findall(block))


def mentions(text: str) -> Iterator[list[str]]:
    """The same for commands within sentences, which may lack arguments."""
    text = re.sub(r"^Usage: .*", "", FENCED.sub("", text), flags=re.MULTILINE)
    return map(split, re.findall(r"`(?:sudo )?pxd ([^`]+)`", text))


ROOT_COMMAND = typer.main.get_command(app)


def parse(arguments: list[str], data_dir: Path, *, complete: bool) -> None:
    command, rest = ROOT_COMMAND, list(arguments)
    while rest and hasattr(command, "commands") and not rest[0].startswith("-"):
        command = command.commands[rest.pop(0)]
    assert not command.hidden
    if not complete:
        flags = {flag for each in command.params for flag in (*each.opts, *each.secondary_opts)}
        assert {each for each in rest if re.match(r"--?[a-z]", each)} <= {*flags, "--help"}
        if command.name == "config" and rest:
            find_config_option(rest[0])
        return
    if {"--help", "--help-all"}.isdisjoint(rest):
        values = command.make_context("pxd", rest).params
        if command.name == "config" and values["name"]:
            validate_option(data_dir, values["name"], values["value"])


def test_every_command_in_a_page_exists(tmp_path: Path) -> None:
    wrong = []
    for page in PAGES:
        for find in (examples, mentions):
            for arguments in find(page.read_text()):
                try:
                    parse(arguments, tmp_path, complete=find is examples)
                except Exception as error:  # noqa: BLE001  (all are reported together)
                    wrong.append(
                        f"{page.relative_to(ROOT)}: {shlex.join(arguments)}: {error!r:.60}"
                    )
    assert not wrong, "\n".join(wrong)


def test_the_guides_name_models_and_routes_that_exist() -> None:
    text = "\n".join([(ROOT / "README.md").read_text(), *map(docs.read, docs.titles())])
    assert set(SHORT_NAME.findall(text)) <= {each.name for each in catalog()}
    [routes] = (each for each in docs.read("api").split("\n## ") if each.startswith("Routes"))
    served = {each.path.replace("{id:path}", "NAME") for each in create_app(FakeDaemon()).routes}
    listed = set(re.findall(r"`(?:[A-Z]+ )?(/[\w/]*\w)`", routes))
    assert {path for path in served if re.match("/(v[12]|api)/", path)} <= listed <= served


RUNNABLE = {"list", "ps", "show", "set", "pin", "unpin", "status", "events", "key", "plan", "run"}
RUNNABLE |= {"cp"}
NEEDS_MORE = {"64k", "Qwen/Qwen3-8B", "Qwen/Qwen3.8-27B-FP8", "all-minilm", "--node", "reviewer"}
"""A larger model, other files, a download or another machine."""


@pytest.mark.slow
def test_example_commands_in_guides_exit_zero(tmp_path: Path) -> None:
    """In the guides' order, with the built-in model in place of the others."""
    text = "\n".join(docs.read(topic) for topic in docs.titles() if topic != "commands")
    with cluster(tmp_path, ["anna"]) as [node]:
        for arguments in examples(SHORT_NAME.sub("demo", text)):
            chats = arguments == ["run"] or "png" in arguments[-1]
            if arguments[0] in RUNNABLE and NEEDS_MORE.isdisjoint(arguments) and not chats:
                result = CliRunner().invoke(
                    app, arguments, env={"PXD_DATA_DIR": str(node.data_dir)}
                )
                assert result.exit_code == 0, f"pxd {shlex.join(arguments)}\n{result.output}"


def test_the_command_reference_is_current() -> None:
    assert (docs.DIRECTORY / "commands.md").read_text() == generator.rewritten("commands"), OUTDATED


def test_the_published_speeds_are_those_of_the_saved_runs() -> None:
    page = (docs.DIRECTORY / "benchmarks.md").read_text()
    assert page == generator.rewritten("benchmarks"), OUTDATED
    runs = read_runs(generator.SPLIT_RUNS)
    assert generator.CHART.read_text() == draw_chart(runs), OUTDATED
    num_lost, num_rows = count_losses(runs)
    assert f"pxd loses {num_lost} of all {num_rows} " in (ROOT / "README.md").read_text()


SETUPS = {setup.title: setup for setup in generator.SETUPS}
USUAL_SETUPS = [title for title in SETUPS if re.search("(M4 Pro|RTX 4090), 24 GB", title)]


@pytest.mark.slow
@pytest.mark.parametrize("title", extended_except(SETUPS, *USUAL_SETUPS))
def test_hardware_guide_model_table_matches_generator(title: str) -> None:
    assert generator.hardware_row(SETUPS[title]) in docs.read("hardware").splitlines(), OUTDATED


def pair_of(machine: str) -> list[NodeRecord]:
    return [replace(generator.node(machine), id=name) for name in ("anna", "ben")]


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        ("m4-pro-48", "Yes (256k)"),
        # Three bits fit such a Mac too, but not with a coding agent's context.
        ("m4-pro-24", "With `qwen3.6:35b-ud-q2_k_xl` (64k)"),
        ("m4-16", "No"),
    ],
)
def test_failover_column_names_the_files_that_one_machine_can_run(
    machine: str, expected: str
) -> None:
    assert generator.describe_failover(["qwen3.6:35b"], pair_of(machine)) == expected


def test_failover_column_names_another_model_if_no_files_of_the_first_fit() -> None:
    cell = generator.describe_failover(["qwen3.6:35b", "qwen3.5:9b"], pair_of("m4-16"))
    assert cell.startswith("With `qwen3.5:9b` (")


def test_tagged_names_in_the_hardware_guide_mean_files_of_the_catalog() -> None:
    names = re.findall(r"With `([^`]+)`", docs.read("hardware"))
    tagged = [name for name in names if find_catalog_entry(name) is None]
    files = {repository.id for entry in catalog() for repository in entry.gguf}
    assert tagged
    assert set(map(expand_quantized_name, tagged)) <= files


def test_every_guide_is_indexed_and_not_named_like_a_command() -> None:
    assert {file.stem for file in docs.DIRECTORY.glob("*.md")} == {docs.INDEX, *docs.titles()}
    assert docs.titles().keys().isdisjoint(ROOT_COMMAND.commands)
    readme = (ROOT / "README.md").read_text()
    assert all(f"(pxd/docs/{topic}.md)" in readme for topic in (docs.INDEX, *docs.titles()))


def test_messages_and_templates_point_to_guides_that_exist() -> None:
    sources = (*ROOT.glob("pxd/**/*.py"), *PAGES)
    text = "\n".join(source.read_text() for source in sources)
    topics = set(re.findall(r"`pxd help ([a-z-]+)`", text))
    template = (ROOT / "pxd/web/templates/guide.html").read_text()
    topics |= set(re.findall(r'<a href="([a-z-]+)"', template))
    assert "troubleshooting" in topics
    assert topics <= {*docs.titles(), *ROOT_COMMAND.commands}


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        ("", 0, "Agents and apps"),
        ("maintenance", 0, "## Where are my files?"),
        ("ollama", 0, "Coming from Ollama  (pxd help apps)"),
        ("faq", 0, "Troubleshooting  (pxd help troubleshooting)"),
        ("key create", 0, "Usage: pxd key create"),
        ("how do I use gated models?", 0, "Download a gated or private model  (pxd help models)"),
        ("xyzzy", 2, "nothing in the guides"),
    ],
)
def test_help_command_shows_index_guide_usage_or_search_results(
    arguments: str, code: int, expected: str
) -> None:
    result = CliRunner().invoke(app, ["help", *arguments.split()])
    assert result.exit_code == code
    assert expected in result.output


@pytest.mark.parametrize(
    "term",
    ["prefill", "prompt processing", "decode", "time to first token", "KV cache", "quantization"],
)
def test_a_search_for_a_standard_term_finds_its_own_section_first(term: str) -> None:
    best = docs.search(term)[0]
    assert term.lower() in best.heading.lower()
    assert term.lower() in best.text.lower()


def test_render_guide_does_not_truncate_in_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    text = docs.read("api")
    shown = render_guide(text)
    assert "…" not in shown
    assert all(line in shown for block in FENCED.findall(text) for line in block.splitlines())

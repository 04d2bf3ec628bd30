"""Installs one client, has it do its task, and judges what it has done."""

import json
import os
import secrets
import signal
import subprocess
import sys
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

import msgspec

from tests.checks.bench.bench import say
from tests.checks.clients.day import TASK, Day, judge
from tests.checks.clients.other_provider import other_provider
from tests.checks.clients.scripted_completions import FILE, PERSON
from tests.checks.clients.trials import Client, Workspace
from tests.support.errors import BenchError

UV = str(Path(sys.executable).parent / "uv")
INSTALL_S = 1800.0
TASK_S = 900.0
NOWHERE = "http://127.0.0.1:9"
SAID_CHARACTERS = 2000
OUTPUT, ERRORS = "output", "errors"


class Row(msgspec.Struct, frozen=True):
    """A row of the table. `result` is ok, or says what went wrong."""

    client: str
    version: str
    dialect: str
    task: str
    result: str


def try_client(
    name: str,
    client: Client,
    root: Path,
    tools: Path,
    url: str,
    keyed_node: Path,
    model: str,
    day: Day | None = None,
) -> Row:
    """Run it below `root`, for a small task or a `day`. It is installed in `tools`, if need be."""
    say(f"==> {name}")
    tools /= client.package.replace("/", "-")
    home, work = root / name / "home", root / name / "work"
    for directory in (home, work):
        directory.mkdir(parents=True)
    file, word, person = work / "hello.txt", secrets.token_hex(4), {"name": "Ada", "age": 36}
    task = PERSON.format(**person) if client.fills else FILE.format(path=file, word=word)
    did = "fills a schema" if client.fills else "creates a file"
    if day:
        task = TASK
        did = "a day"
    version = "?"
    try:
        _install(client, tools)
        version = _version(client, tools)
        workspace = Workspace(
            tools=tools, home=home, url=url, keyed_node=keyed_node, model=model, task=task
        )
        if day:
            with day.played_in(work), other_provider(home, model):
                _run(client, workspace, work)
            did, result = judge(day.requests())
        else:
            with other_provider(home, model):
                output = _run(client, workspace, work)
            found, wanted = (_object(output), person) if client.fills else (_text(file), word)
            result = "ok" if found == wanted else f"{found!r} instead of {wanted!r}"
    except BenchError as error:
        result = str(error)
    say(f"    {result}" if result == "ok" else f"{_said(home)[-SAID_CHARACTERS:]}\n    {result}")
    return Row(name, version, client.dialect, did, result)


def _install(client: Client, tools: Path) -> None:
    marker = tools / "installed"
    if marker.exists():
        return
    packages = [client.package, *client.more]
    if client.npm:
        tools.mkdir(parents=True, exist_ok=True)
        if not client.more:
            # Otherwise npm takes an old release for an old Node.js.
            packages = [f"{client.package}@latest"]
        _fetch("npm", "install", "--no-fund", "--no-audit", "--prefix", str(tools), *packages)
    else:
        _fetch(UV, "venv", "--clear", "--python", sys.executable, str(tools))
        _fetch(UV, "pip", "install", "--python", str(tools / "bin/python"), *packages)
    marker.touch()


def _fetch(*command: str) -> None:
    try:
        subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_S, check=True)
    except subprocess.CalledProcessError as error:
        raise BenchError(f"cannot be installed: {error.stderr.strip()}") from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BenchError(f"cannot be installed: {error}") from error


def _version(client: Client, tools: Path) -> str:
    if client.npm:
        about = tools / "node_modules" / client.package / "package.json"
        return str(json.loads(about.read_text())["version"])
    packages = [str(path) for path in tools.glob("lib/python*/site-packages")]
    [found] = metadata.distributions(name=client.package, path=packages)
    return found.version


def _run(client: Client, workspace: Workspace, work: Path) -> str:
    """Return what it prints. It sees none of this user's settings and keys, nor the internet."""
    environment = {
        "HOME": str(workspace.home),
        "PATH": f"{workspace.tools}/node_modules/.bin:{workspace.tools}/bin:{os.environ['PATH']}",
        "LANG": "C.UTF-8",
        "NO_COLOR": "1",
        "DO_NOT_TRACK": "1",
        "http_proxy": NOWHERE,
        "https_proxy": NOWHERE,
        "no_proxy": "127.0.0.1",
    }
    output = workspace.home / OUTPUT
    with output.open("wb") as stdout, (workspace.home / ERRORS).open("wb") as stderr:
        process = subprocess.Popen(
            client.command(workspace),
            cwd=work,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            start_new_session=True,
        )
    ended = f"did not end within {TASK_S:g} s"
    try:
        ended = f"ended with {process.wait(TASK_S)}"
    except subprocess.TimeoutExpired:
        pass
    finally:
        # Some leave servers behind.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    if ended != "ended with 0":
        *_, last = ["", *_said(workspace.home).splitlines()]
        raise BenchError(f"{ended}: {last}")
    return output.read_text(errors="replace")


def _said(home: Path) -> str:
    """Errors last."""
    files = [home / name for name in (OUTPUT, ERRORS)]
    return "".join(file.read_text(errors="replace") for file in files if file.exists()).strip()


def _text(file: Path) -> str | None:
    return file.read_text().strip() if file.exists() else None


def _object(output: str) -> Any:
    try:
        return json.loads(output)
    except ValueError:
        return output

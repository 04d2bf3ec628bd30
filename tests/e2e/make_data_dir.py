"""Has real daemons of a commit write a data directory, as a fixture for `test_upgrade.py`.

    python -m tests.e2e.make_data_dir COMMIT

The archive has anna's home, and what her commands printed in `secrets.json`. ben has joined her and
stopped. She has rotated the cluster key, made keys, shared the API, pulled a model from the hub and
one from a folder, and pinned the first. The hub fails in the middle of her switch to `acme/next`.
Since 68087550, ben has also run a job, whose usage she has copied, and an admin key has changed a
key that has a budget.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import httpx
import pytest

from pxd.models import DEMO_DIRECTORY
from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.models.fake_hub import Hub, HubHandler, local_hub
from tests.models.gguf_files import write_ollama
from tests.support.tiny_configs import CONFIGS
from tests.support.tiny_models import make_in_process

from .daemons import DEADLINE_S, Daemon, serving_on, wait_for

DATA_DIRS = Path(__file__).with_name("data_dirs")
GGUF = "acme/tiny-GGUF:Q8_0"
UNFINISHED_GGUF = "acme/unfinished-GGUF:Q8_0"
UNFINISHED = "next", "unfinished-GGUF"
_LEFT_OUT = {"pxd.log", "hardware.json", "descriptions", "checks", "scratch", ".locks", "xet"}


class OldDaemon(Daemon):
    # Without -P, the checkout in the working directory would come before PYTHONPATH.
    launcher = (sys.executable, "-P", "-m", "pxd")

    def run(self, *arguments: str) -> str:
        result = self.pxd(*arguments)
        assert result.returncode == 0, f"{arguments}: {result.stderr}\n{self.log[-3000:]}"
        return result.stdout


class Handler(HubHandler):
    """Adds what huggingface_hub's own downloader needs, which the first versions used. Of the
    weights of `UNFINISHED` repositories, it sends only the beginning."""

    def _respond(self, *, with_body: bool) -> None:
        name, is_tree, _ = self.path.removeprefix("/api/models/").partition("/tree/")
        if not is_tree:
            super()._respond(with_body=with_body)
            return
        files = [
            {"type": "file", "path": file.name, "size": file.stat().st_size, "oid": file.name}
            for file in self.server.repositories[name].iterdir()
        ]
        self._send(json.dumps(files).encode())

    def _send_range(self, file: Path) -> None:
        wanted = self.headers.get("Range", "")
        if file.parent.name in UNFINISHED and not wanted.startswith("bytes=0-"):
            self._fail(503, "")
        elif wanted:
            super()._send_range(file)
        else:
            self._send(file.read_bytes())


def make_model(directory: Path, *, seed: int) -> Path:
    sizes = {"num_hidden_layers": 2, "hidden_size": 32, "intermediate_size": 32}
    config = CONFIGS["llama"] | sizes
    return make_in_process("llama", directory, dtype="bfloat16", seed=seed, config=config)


def publish_models(hub: Hub, root: Path, *, with_gguf: bool) -> None:
    hub.publish("acme/tiny", make_model(root / "tiny", seed=0))
    # This one is too large to arrive with its header. Zeros keep the archive small.
    weights = shutil.copytree(DEMO_DIRECTORY, root / "next") / "model.safetensors"
    data = weights.read_bytes()
    weights.write_bytes(data[: 8 + int.from_bytes(data[:8], "little")].ljust(len(data), b"\0"))
    hub.publish("acme/next", weights.parent)
    for layers, name in enumerate(("tiny", "unfinished") if with_gguf else (), 1):
        (directory := root / f"{name}-GGUF").mkdir()
        tiny_gguf("llama", layers, directory).rename(directory / f"{name}-Q8_0.gguf")
        hub.publish(f"acme/{name}-GGUF", directory)


def run_job(daemon: OldDaemon, home: Path) -> None:
    body = {"model": "demo", "prompt": "What is 8 + 9?", "max_tokens": 2}
    line = {"custom_id": 7, "url": "/v1/completions", "body": body}
    (home / "requests.jsonl").write_text(json.dumps(line) + "\n")
    daemon.run("batch", str(home / "requests.jsonl"), "-o", str(home / "results.jsonl"))


def use_daemon(anna: OldDaemon, home: Path, *, with_gguf: bool) -> dict[str, str]:
    """Run anna's commands, and return her secrets."""
    secrets = {"home": str(home), "id": anna.id}
    anna.run("cluster-key", "rotate", "--grace", "0")
    secrets["ticket"] = anna.ticket()
    for name in ("laura", "guest"):
        secrets[name] = json.loads(anna.run("key", "create", name, "--json"))["key"]
    anna.run("key", "revoke", "guest")
    for name, *options in (("ci", "--max-tokens", "3"), ("ops", "--role", "admin")):
        secrets[name] = json.loads(anna.run("key", "create", name, *options, "--json"))["key"]
    change = {"name": "ci", "tokens_per_day": 5000}
    headers = {"x-api-key": secrets["ops"]}
    httpx.post(f"{anna.url}/cluster/api-keys/set", json=change, headers=headers).raise_for_status()
    anna.run("config", "keep-alive", "1800")
    anna.run("pull", str(make_model(home / "own", seed=1)))
    anna.run("pull", "acme/tiny")
    anna.run("set", "acme/tiny", "--system", "Be brief.", "--alias", "gpt-4o")
    anna.run("pin", "acme/tiny")
    anna.wait_status(serving_on(1), "the pinned model serves")
    if with_gguf:
        anna.run("pull", GGUF)
        anna.run("pull", UNFINISHED_GGUF, "--no-wait")
    else:
        anna.run("pin", "acme/next", "--only", "--no-wait")
    anna.run("share", "--url", "https://anna.example")
    # The first versions made a launch key only for a shared API.
    launch = json.loads(anna.run("launch", "codex", "--model", "acme/tiny", "--json"))
    secrets["launch"] = launch["env"]["PXD_API_KEY"]
    anna.run("stop")
    return secrets


def use_ollama(anna: OldDaemon, home: Path) -> dict[str, str]:
    """Pull three of Ollama's models that share a file, and set up one of them."""
    weights = tiny_gguf("llama", 1, home)
    for name in ("pirate", "terse", "long"):
        write_ollama(home / "ollama", weights, name, system=f"Be {name}.")
        anna.run("pull", name)
    weights.unlink()
    anna.run("set", "terse", "--max-tokens", "3", "--alias", "gpt-4o")
    anna.run("set", "long", "--context", "256")
    key = json.loads(anna.run("key", "create", "laura", "--models", "terse", "--json"))["key"]
    anna.run("stop")
    return {"home": str(home), "laura": key}


def use_variants(anna: OldDaemon, home: Path) -> dict[str, str]:
    """Make every kind of variant, and note the prompt and the answer of each name."""
    weights = tiny_gguf("llama", 1, home)
    for name in ("pirate", "terse", "unpulled"):
        write_ollama(home / "ollama", weights, name, system=f"Be {name}.")
    weights.unlink()
    anna.run("pull", "pirate")
    anna.run("pull", "terse")
    anna.run("set", "pirate", "--context", "256")
    anna.run("set", "terse", "--max-tokens", "3", "--alias", "gpt-4o")
    anna.run("cp", "terse", "copy")
    bases = {"follower": "pirate", "tuned": tiny_gguf("llama", 2, home)}
    for name, base in bases.items():
        (home / "Modelfile").write_text(f"FROM {base}\nSYSTEM Be {name}.\nMESSAGE user Hello\n")
        anna.run("create", name, "-f", str(home / "Modelfile"))
    anna.run("pin", "terse")
    names = ("pirate", "terse", "unpulled", "copy", "gpt-4o", *bases)
    answers = {name: read_answer(anna, name) for name in names}
    anna.run("stop")
    return {"home": str(home), "answers": json.dumps(answers)}


def read_answer(daemon: Daemon, model: str) -> list[int]:
    """Return the tokens of a prompt and of its greedy answer."""
    options = {"temperature": 0} | ({} if model in ("terse", "copy") else {"num_predict": 4})
    body = {"model": model, "prompt": "Hi", "stream": False, "options": options}
    response = httpx.post(f"{daemon.url}/api/generate", json=body, timeout=DEADLINE_S)
    return response.raise_for_status().json()["context"]


def make_archive(commit: str, root: Path, *, with_gguf: bool, kind: str) -> Path:
    home = root / "home"
    source = subprocess.run(["git", "archive", commit, "pxd"], capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", root], input=source.stdout, check=True)
    with pytest.MonkeyPatch.context() as patch, local_hub({}, patch) as hub:
        hub.RequestHandlerClass = Handler
        publish_models(hub, root / "hub", with_gguf=with_gguf)
        environment = {"PYTHONPATH": str(root), "HF_ENDPOINT": hub.endpoint, "HF_HUB_OFFLINE": "0"}
        environment |= {"HOME": str(root), "HF_HUB_CACHE": str(home / "hub")}
        environment["OLLAMA_MODELS"] = str(home / "ollama")
        anna = OldDaemon(home, "anna", "--executor=auto", environment=environment, pins_demo=False)
        try:
            ben = OldDaemon(root, "ben", "--memory=0", join=anna.ticket(), environment=environment)
            try:
                wait_for(lambda: len(ben.status()["nodes"]) == 2, "ben has joined")
                run_job(ben, home)
                wait_for(lambda: any(home.glob("anna/usage/copies/*.json")), "anna has his usage")
                ben.run("stop")
            finally:
                ben.end()
            if kind:
                secrets = {"ollama": use_ollama, "variants": use_variants}[kind](anna, home)
            else:
                secrets = use_daemon(anna, home, with_gguf=with_gguf)
        finally:
            anna.end()
    anna.log_path.unlink()
    (home / "secrets.json").write_text(json.dumps(secrets, indent=2))
    path = DATA_DIRS / f"{commit}{f'-{kind}' if kind else ''}.tar.gz"
    with tarfile.open(path, "x:gz") as archive:
        archive.add(
            home, ".", filter=lambda file: None if Path(file.name).name in _LEFT_OUT else file
        )
    return path


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("commit", help="its short hash, which names the archive")
    parser.add_argument(
        "--gguf",
        action="store_true",
        help="pull a whole and half a GGUF file, instead of the switch",
    )
    for kind, text in (("ollama", "pull only models of Ollama"), ("variants", "make variants")):
        parser.add_argument(f"--{kind}", dest="kind", action="store_const", const=kind, help=text)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pxd-") as root:
        print(
            make_archive(
                arguments.commit, Path(root), with_gguf=arguments.gguf, kind=arguments.kind
            )
        )


if __name__ == "__main__":
    main()

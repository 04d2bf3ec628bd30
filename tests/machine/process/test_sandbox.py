"""The sandbox, as the kernel enforces it in real processes."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from pxd.doctor.sandbox_check import check_sandbox
from pxd.executors.protocol import ExecutorError
from pxd.executors.worker_process import open_executor
from pxd.machine.process import scratch
from pxd.machine.process.child_process import worker_environment
from pxd.machine.process.sandbox import ENV_VAR, landlock_version
from pxd.models import DEMO_DIRECTORY

pytestmark = pytest.mark.skipif(not landlock_version(), reason="needs Linux with Landlock")

PROBE = """
import json, os, subprocess, tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from pxd.machine.process.sandbox import confine

older = ThreadPoolExecutor(1)
older.submit(int).result()
confine([Path("model")], [Path("copy")], is_executor=True)
tries = {
    "read model": lambda: open("model/file").read(),
    "write copy": lambda: open("copy/file", "w"),
    "write temporary": tempfile.mkstemp,
    "import": lambda: __import__("sqlite3"),
    "write model": lambda: open("model/file", "a"),
    "read secret": lambda: open("secret").read(),
    "link": lambda: open("model/link").read(),
    "hard link": lambda: os.link("secret", "copy/secret"),
    "list": os.listdir,
    "child": lambda: subprocess.run(["cat", "secret"], check=True, capture_output=True),
    "older thread": lambda: older.submit(open, "secret").result(),
}
newer = ThreadPoolExecutor(1)
print(json.dumps({name: not newer.submit(act).exception() for name, act in tries.items()}))
"""


def probe(root: Path) -> dict[str, bool]:
    """What a confined process can do."""
    (root / "model").mkdir()
    (root / "model" / "file").touch()
    (root / "secret").touch()
    (root / "model" / "link").symlink_to("../secret")
    environment = worker_environment() | {scratch.ENV_VAR: str(root / "scratch")}
    command = [sys.executable, "-P", "-c", PROBE]
    return json.loads(subprocess.check_output(command, cwd=root, env=environment, timeout=60))


def test_confine_limits_file_access_to_the_granted_paths(tmp_path: Path) -> None:
    allowed = {"read model", "write copy", "write temporary", "import"}
    allowed |= {"older thread"} if landlock_version() < 8 else set()
    assert {name for name, works in probe(tmp_path).items() if works} == allowed
    assert check_sandbox(tmp_path)[0].level == "ok"
    assert check_sandbox(Path("/opt/pxd"))[0].level == "warning"


def test_sandbox_env_var_off_disables_confinement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENV_VAR, "off")
    assert probe(tmp_path)["read secret"]
    assert "without a sandbox" in check_sandbox(tmp_path)[0].text


def test_workers_do_not_get_the_secrets_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    secrets = (
        *("PXD_JOIN", "PXD_API_KEY", "HF_TOKEN", "AWS_ACCESS_KEY_ID", "PGPASSWORD", "MYSQL_PWD"),
        *("GH_PAT", "npm_config__authToken", "OPENAI_APIKEY2", "SSH_AUTH_SOCK", "SGLANG_API_KEY"),
        *("SSHPASS", "DIRENV_DIFF", "SGLANG_ADMIN_KEY", "MLX_SECRET"),
    )
    for name in secrets:
        monkeypatch.setenv(name, "made-up")
    monkeypatch.setenv("DATABASE_URL", "postgres://anna:made-up@localhost/db")
    assert [name for name, value in worker_environment().items() if "made-up" in value] == []


def test_workers_get_the_options_of_drivers_and_libraries(monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"LD_LIBRARY_PATH", "HSA_OVERRIDE_GFX_VERSION", "NCCL_IB_PKEY", "NEW_MAX_TOKENS", "PWD"}
    for name in names:
        monkeypatch.setenv(name, "1")
    assert names <= worker_environment().keys()


@pytest.mark.slow
async def test_an_executor_is_confined_to_its_first_model(tmp_path: Path) -> None:
    first, second = (shutil.copytree(DEMO_DIRECTORY, tmp_path / name) for name in "ab")
    with trio.fail_after(120):
        async with open_executor("mlx") as executor:
            await executor.describe(first)
            with pytest.raises(ExecutorError, match="Permission denied"):
                await executor.describe(second)


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        "from pxd.chat.tokenization.chat_worker import *; "
        f"enter_sandbox(LoadTokenizer({str(DEMO_DIRECTORY)!r}))",
        "from pxd.backends.merge_worker import *; "
        f"enter_sandbox(MergeJob({str(DEMO_DIRECTORY)!r}, 'copy', {str(DEMO_DIRECTORY)!r}))",
    ],
    ids=["tokenizer", "converter"],
)
def test_tokenizer_and_merge_workers_cannot_read_outside_the_sandbox(
    tmp_path: Path, start: str
) -> None:
    (tmp_path / "secret").touch()
    code = f"import sys; sys.modules['torch'] = None; {start}; open('secret')"
    command, environment = [sys.executable, "-P", "-c", code], worker_environment()
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=60)
    assert done.stderr.endswith(b"Permission denied: 'secret'\n")

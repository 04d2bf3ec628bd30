"""A stranger's template in its process: what goes beyond the limits costs one chat and no node."""

import json
import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import psutil
import pytest
import trio

from pxd.chat.conversation import Constraint
from pxd.chat.grammars import GrammarRefused
from pxd.chat.tokenization import tokenizer_pool
from pxd.chat.tokenization import tokenizer_process as tokenizer_process
from pxd.chat.tokenization.tokenizer import OptionRefused, PromptTooLong
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess, TokenizerStopped
from pxd.machine.process.child_process import worker_environment
from pxd.models.errors import ModelError
from pxd.serving.requests.generation import Message
from tests.models.files import write_model
from tests.support.processes import with_argument
from tests.support.tiny_models import CHAT_TEMPLATE, save_code_tokenizer, save_tokenizer

pytestmark = pytest.mark.slow

DEADLINE_S = 120
MEMORY_HOG = (
    "{% if messages[0].content == 'hog' %}"
    "{{ ('x' * (messages | length * 10 ** 9)) | length }}{% endif %}"
    "{% if messages[0].content == 'spin' %}{{ 9 ** (9 ** (messages | length + 9)) }}{% endif %}"
)
_DOUBLING = "".join(f"A{n}: A{n + 1} A{n + 1}\n" for n in range(18))
_CHAIN = {f"d{n}": {"$ref": f"#/$defs/d{n + 1}"} for n in range(3000)} | {"d3000": {}}
EXPENSIVE = (
    Constraint("lark", f"start: A0\n{_DOUBLING}A18: /[a-z]?/"),
    Constraint("json_schema", json.dumps({"$ref": "#/$defs/d0", "$defs": _CHAIN})),
)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    save_tokenizer(write_model(tmp_path / "model"))
    (tmp_path / "model/chat_template.jinja").write_text(MEMORY_HOG + CHAT_TEMPLATE)
    return tmp_path / "model"


async def test_job_over_cpu_or_memory_limit_fails_while_other_jobs_succeed(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tokenizer_process, "MAX_MEMORY_BYTES", 500 << 20)
    monkeypatch.setattr(tokenizer_pool, "POLL_S", 0.01)
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            chat: TokenizerProcess = await nursery.start(TokenizerProcess("greedy", directory).run)
            encoded = await chat.encode((Message("user", "hi"),), {}, 100)
            tokens = encoded.tokens
            assert all(chat.vocabulary.has_token(token) for token in tokens)
            with pytest.raises(PromptTooLong) as caught:
                await chat.encode((Message("user", "hi"),), {}, len(tokens) - 1)
            assert caught.value.tokens == len(tokens)
            for name, value in (("tokenize", True), ("size", 1 << 70)):
                with pytest.raises(OptionRefused):
                    await chat.encode((Message("user", "hi"),), {name: value}, 100)

            assert await chat.write_grammar(
                Constraint("regex", "yes|no"), None, starts_in_reasoning=False, is_chat=True
            )
            with pytest.raises(ModelError, match="unclosed group"):
                await chat.write_grammar(
                    Constraint("regex", "("), None, starts_in_reasoning=False, is_chat=True
                )

            await chat.validate('{"uniqueItems": true}', "[1, 2]")
            with pytest.raises(ModelError, match="uniqueItems"):
                await chat.validate('{"uniqueItems": true}', "[1, 1]")
            with pytest.raises(ModelError, match="Unresolvable"):
                await chat.validate(json.dumps({"$ref": (directory / "config.json").as_uri()}), "1")

            assert await chat.count((Message("user", "hi"),), {}) == len(tokens)
            monkeypatch.setattr(tokenizer_process, "GRAMMAR_CPU_LIMIT_S", 0.5)
            for constraint in EXPENSIVE:
                with pytest.raises(GrammarRefused, match="too complex"):
                    await chat.write_grammar(
                        constraint, None, starts_in_reasoning=False, is_chat=True
                    )

            async def hog() -> None:
                with pytest.raises(TokenizerStopped, match=r"greedy took more than .* of memory"):
                    await chat.encode((Message("user", "hog"),), {}, 100)

            async with trio.open_nursery() as clients:
                clients.start_soon(hog)
                # Waits for its turn, and gets it from the next process.
                assert await chat.encode((Message("user", "hi"),), {}, 100) == encoded
            chat.stop()
    with pytest.raises(TokenizerStopped, match="no longer served"):
        await chat.encode((Message("user", "hi"),), {}, 100)


async def test_a_busy_tenant_gets_the_lowest_priority_and_delays_nobody(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tokenizer_pool, "CPU_BURST_S", 0.1)
    monkeypatch.setattr(tokenizer_process, "CHAT_CPU_LIMIT_S", DEADLINE_S)
    hi, spin = (Message("user", "hi"),), (Message("user", "spin"),)

    def demoted() -> list[psutil.Process]:
        [server] = tokenizers()
        return [each for each in server.children() if each.nice() == 19]

    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            chat: TokenizerProcess = await nursery.start(TokenizerProcess("busy", directory).run)
            async with trio.open_nursery() as guests:
                guests.start_soon(partial(chat.count, spin, {}, tenant="a"))
                long = (*spin, Message("user", "x" * tokenizer_process.MAX_SHORT_JOB_BYTES))
                guests.start_soon(partial(chat.count, long, {}, tenant="b"))
                while len(busy := demoted()) < 2:
                    await trio.sleep(0.05)
                # Neither another key's short chat waits, nor one of a key with a long chat.
                for tenant in ("b", "c"):
                    assert await chat.encode(hi, {}, 100, tenant=tenant)
                guests.cancel_scope.cancel()
            # Work ends when its client leaves.
            while any(each.is_running() for each in busy):
                await trio.sleep(0.05)
            assert await chat.encode(hi, {}, 100, tenant="a")
            chat.stop()


def tokenizers() -> list[psutil.Process]:
    return with_argument(psutil.Process().children(), "pxd.chat.tokenization.chat_worker")


async def test_process_killed_while_idle_restarts_without_failing_a_request(
    directory: Path,
) -> None:
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            chat: TokenizerProcess = await nursery.start(TokenizerProcess("idle", directory).run)
            tokens = await chat.encode((Message("user", "hi"),), {}, 100)
            [process] = tokenizers()
            process.kill()
            # All its threads have to end, and the daemon is to reap it.
            ended = partial(os.waitid, os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            await trio.to_thread.run_sync(ended)
            for tenant in ("", "new", ""):
                assert await chat.encode((Message("user", "hi"),), {}, 100, tenant=tenant) == tokens
            chat.stop()


async def test_start_without_tokenizer_files_raises_model_error(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        with pytest.raises(ModelError, match="has no tokenizer"):
            await nursery.start(TokenizerProcess("bare", write_model(tmp_path / "bare")).run)


async def test_custom_code_tokenizer_runs_only_with_run_code(tmp_path: Path) -> None:
    directory = save_code_tokenizer(write_model(tmp_path / "coded"))
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            with pytest.raises(ModelError, match="custom code"):
                await nursery.start(TokenizerProcess("coded", directory).run)
            assert not (directory / "ran").exists()
            process = TokenizerProcess("coded", directory, run_code=True)
            chat: TokenizerProcess = await nursery.start(process.run)
            assert (directory / "ran").exists()
            tokens = (await chat.encode("é🎉", {}, 100)).tokens
            pieces = [chat.vocabulary.pieces[token] or b"" for token in tokens]
            assert len(pieces) == 6
            assert b"".join(pieces).decode() == "é🎉"
            with pytest.raises(ModelError, match="structured output"):
                await chat.write_grammar(
                    Constraint("regex", "a"), None, starts_in_reasoning=False, is_chat=False
                )
            chat.stop()


def test_limit_cpu_time_kills_uninterruptible_code_with_sigxcpu() -> None:
    """No thread of that process runs during a power of integers, and its parent may be gone."""
    program = "from pxd.machine.process.worker_socket import limit_cpu_time\n"
    program += "limit_cpu_time(1); 9 ** (9 ** 9)"
    done = subprocess.run([sys.executable, "-c", program], env=worker_environment(), check=False)
    assert done.returncode == -signal.SIGXCPU

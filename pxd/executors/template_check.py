"""Checks a model's tokenizer and chat template while an executor describes the model.

Both are untrusted and may take any time, so they run in a tokenizer's process.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path

import trio
from msgspec.structs import replace

from pxd.chat.tokenization.loading import has_remote_code
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess, TokenizerStopped
from pxd.executors.protocol import ExecutorDied, ExecutorError, ModelDescription
from pxd.model_options import ToolSupport
from pxd.models.errors import ModelError


async def check_template_once(path: Path) -> ToolSupport:
    """Check a template in a process that ends afterwards. Raises `ModelError`."""
    process = TokenizerProcess("the model", path)
    async with trio.open_nursery() as nursery:
        try:
            await nursery.start(process.run)
            return await process.check_template()
        except ModelError as error:
            failure = error  # The nursery would wrap it in a group.
        finally:
            process.stop()
    raise failure


async def describe_and_check(
    path: Path,
    describe: Callable[[], Awaitable[ModelDescription]],
    check_template: Callable[[], Awaitable[ToolSupport]],
) -> ModelDescription:
    """Run both at once, and add the template's support for tools to the description.

    Raises what `describe` raises. Otherwise it raises `ExecutorError` if the template cannot handle
    chats, and `ExecutorDied` if its process has ended.
    """
    outcome: ToolSupport | ModelError = ToolSupport()

    async def check() -> None:
        nonlocal outcome
        try:
            outcome = await check_template()
        except ModelError as error:
            outcome = error

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(check)
            description = await describe()
    except ExceptionGroup as group:
        error = group.exceptions[0]
        raise error from error.__cause__
    if isinstance(outcome, ToolSupport):
        return replace(description, tools=outcome)
    if isinstance(outcome, TokenizerStopped):
        raise ExecutorDied(str(outcome)) from outcome
    # The check runs no remote code. With --trust-remote-code, the tokenizer may still work.
    if await trio.to_thread.run_sync(has_remote_code, path):
        return description
    raise ExecutorError(str(outcome)) from outcome

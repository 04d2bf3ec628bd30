"""Holds the options of `pxd bench`, and refuses those that contradict each other."""

from dataclasses import dataclass
from pathlib import Path

from pxd.cli.options import UsageError

DEFAULT_PROMPT_TOKENS = 512
DEFAULT_OUTPUT_TOKENS = 128
CONVERSATION_OUTPUT_TOKENS = 256
DEFAULT_DURATION_S = 30.0
MIN_SESSION_CONTEXT = 2048
MAX_SESSION_CONTEXT = 65_536


@dataclass(frozen=True, kw_only=True)
class BenchOptions:
    """See `pxd bench --help`. Raises `UsageError`."""

    streams: int | None
    rate: float | None
    requests: int | None
    duration: float | None
    prompt_tokens: int | None
    output_tokens: int | None
    prefix_tokens: int | None
    conversations: Path | None
    agent: bool
    context: int | None
    trace: Path | None
    timeout: float
    model: str
    url: str | None
    api_key: str
    node: str | None
    data_dir: Path | None
    as_json: bool

    def __post_init__(self) -> None:
        if self.streams and self.rate:
            raise UsageError("use either --streams or --rate")
        if self.agent and self.has_custom_load:
            raise UsageError(
                "--agent cannot be used with other workload options; set its size with --context"
            )
        if self.context and not self.agent:
            raise UsageError("--context needs --agent")
        if self.url is not None and (self.node or self.data_dir):
            raise UsageError("--url cannot be used with --node or --data-dir")
        if self.url is not None and self.trace:
            raise UsageError(
                "--trace works only with pxd, and needs its owner's rights; leave out --url, and "
                "run this on one of the cluster's machines"
            )
        if self.conversations and (self.prompt_tokens or self.prefix_tokens):
            raise UsageError(
                "--conversations cannot be used with --prompt-tokens or --prefix-tokens"
            )
        prompt_tokens = self.prompt_tokens or DEFAULT_PROMPT_TOKENS
        if self.prefix_tokens and self.prefix_tokens > prompt_tokens:
            raise UsageError(f"--prefix-tokens cannot exceed --prompt-tokens ({prompt_tokens})")

    @property
    def has_custom_load(self) -> bool:
        """Whether any option describes a custom load, which replaces the standard loads."""
        timing_options = (self.streams, self.rate, self.requests, self.duration)
        content_options = (
            self.prompt_tokens,
            self.output_tokens,
            self.prefix_tokens,
            self.conversations,
        )
        return any((*timing_options, *content_options))

"""Makes steps smaller after a stage has run out of memory, and larger again after a while.

Another program can take a step's working memory at any time, so the limits back off
multiplicatively, as in congestion control. They rise only after the restarted requests have ended.
A request fails for lack of memory only if no smaller step is possible.
"""

MIN_STEP_TOKENS = 16
RECOVERY_STEPS = 32
"""The successful steps after which the limits rise. Each `shrink` doubles the number."""
MAX_RECOVERY_STEPS = 4096


class MemoryPressure:
    """The current limits on the tokens of a step and on the number of running requests."""

    def __init__(self, max_tokens: int, max_running: int) -> None:
        """Start with the configured limits, which are never exceeded."""
        self.max_tokens = max_tokens
        self.max_running = max_running
        self._configured_tokens = max_tokens
        self._configured_running = max_running
        self._good_steps = 0
        self._steps_needed = RECOVERY_STEPS

    def configure(self, max_tokens: int, max_running: int) -> None:
        """Change the configured limits, without undoing a `shrink`."""
        is_lowered = self.max_tokens < self._configured_tokens
        self.max_tokens = min(self.max_tokens, max_tokens) if is_lowered else max_tokens
        self._configured_tokens = max_tokens
        is_lowered = self.max_running < self._configured_running
        self.max_running = min(self.max_running, max_running) if is_lowered else max_running
        self._configured_running = max_running

    def shrink(self, tokens: int, running: int) -> bool:
        """Lower the limits: a step of `tokens` ran out of memory with `running` requests.

        Prefill chunks shrink first because that costs least; then fewer requests run at once.
        Returns False if the limits cannot get lower.
        """
        if tokens > MIN_STEP_TOKENS:
            self.max_tokens = min(self.max_tokens, max(MIN_STEP_TOKENS, tokens // 4))
        elif running > 1:
            self.max_running = min(self.max_running, running // 2)
        else:
            return False
        self._good_steps = 0
        self._steps_needed = min(2 * self._steps_needed, MAX_RECOVERY_STEPS)
        return True

    def record_success(self) -> None:
        """Count a successful step; enough of them in a row raise the limits.

        Every `shrink` doubles that number, so that a full device is tested ever less often.
        """
        if (
            self.max_tokens == self._configured_tokens
            and self.max_running == self._configured_running
        ):
            return
        self._good_steps += 1
        if self._good_steps >= self._steps_needed:
            self._good_steps = 0
            self.max_tokens = min(2 * self.max_tokens, self._configured_tokens)
            self.max_running = min(2 * self.max_running, self._configured_running)

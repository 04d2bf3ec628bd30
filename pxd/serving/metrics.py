"""Counts and times requests, for Prometheus and for the log.

Metrics that vLLM has, too, carry its names and mean the same, so that dashboards, alerts and
autoscalers made for it work. The others begin with `pxd_`.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from pxd.cluster.records import KvUsage, NodeRecord
from pxd.wire import Finish

log = logging.getLogger("pxd.requests")

SECONDS = [float(f"{digit}e{power}") for power in range(-3, 4) for digit in (1, 2, 5)]
TOKENS = [float(f"{digit}e{power}") for power in range(6) for digit in (1, 2, 5)]


class HeadLoad(Protocol):
    """The load of a pipeline that begins at this node."""

    @property
    def running(self) -> int: ...
    @property
    def waiting(self) -> int: ...
    @property
    def kv(self) -> KvUsage | None: ...


class Metrics:
    """The metrics of one node: of its own clients' requests, and of the pipelines that begin there.

    Only the names of models and nodes are labels with many values, and only models that were served
    have metrics. No label may reveal a user or a prompt.
    """

    def __init__(self, *, log_requests: bool = False) -> None:
        self.log_requests = log_requests
        self._registry = CollectorRegistry()

        def histogram(name: str, what: str, buckets: Sequence[float] = SECONDS) -> Histogram:
            return Histogram(name, what, ["model_name"], buckets=buckets, registry=self._registry)

        def counter(name: str, what: str, *labels: str) -> Counter:
            return Counter(name, what, ["model_name", *labels], registry=self._registry)

        def gauge(name: str, what: str, *labels: str) -> Gauge:
            return Gauge(name, what, ["model_name", *labels], registry=self._registry)

        self.first_token = histogram(
            "vllm:time_to_first_token_seconds", "From a request's arrival to its first token."
        )
        self.between_tokens = histogram("vllm:inter_token_latency_seconds", "Inter-token latency.")
        self.whole = histogram(
            "vllm:e2e_request_latency_seconds", "From a request's arrival to its last token."
        )
        self.queue = histogram(
            "vllm:request_queue_time_seconds", "Time a request spent in the queue."
        )
        self.prompt_lengths = histogram(
            "vllm:request_prompt_tokens", "Prompt tokens per request.", TOKENS
        )
        self.generation_lengths = histogram(
            "vllm:request_generation_tokens", "Output tokens per request.", TOKENS
        )
        self.prompt_tokens = counter("vllm:prompt_tokens", "Prompt tokens.")
        self.generation_tokens = counter("vllm:generation_tokens", "Output tokens.")
        self.looked_up = counter(
            "vllm:prefix_cache_queries", "Prompt tokens looked up in the prefix cache."
        )
        self.cached = counter("vllm:prefix_cache_hits", "Prompt tokens found in the prefix cache.")
        self.ended = counter(
            "vllm:request_success", "Finished requests, including failed ones.", "finished_reason"
        )
        self.recoveries = counter("pxd_recoveries", "Requests resubmitted after a failure.")
        self.images_encoded = counter("pxd_images_encoded", "Images encoded on this node.")
        self._running = gauge("vllm:num_requests_running", "Running requests.")
        self._waiting = gauge("vllm:num_requests_waiting", "Queued requests.")
        self._kv = gauge("vllm:kv_cache_usage_perc", "Fraction of the KV cache in use.")
        self._faults = gauge(
            "pxd_faults",
            "Recent failed health checks and damaged files, on all nodes.",
            "node",
            "kind",
        )

    def text(self, heads: Mapping[str, Sequence[HeadLoad]], nodes: Iterable[NodeRecord]) -> bytes:
        """All metrics as Prometheus reads them. `heads` are the pipelines of each model that begin
        at this node."""
        for gauge in (self._running, self._waiting, self._kv, self._faults):
            gauge.clear()
        for node in nodes:
            for fault in node.faults:
                self._faults.labels(fault.model, node.name, fault.kind).inc(fault.count)
        for model, reports in heads.items():
            self._running.labels(model).set(sum(report.running for report in reports))
            self._waiting.labels(model).set(sum(report.waiting for report in reports))
            caches = [report.kv for report in reports if report.kv]
            if total := sum(kv.total for kv in caches):
                self._kv.labels(model).set(1 - sum(kv.free for kv in caches) / total)
        return generate_latest(self._registry)


class RequestTimes:
    """Times one request of a client of this node."""

    def __init__(self, metrics: Metrics, model: str, prompt: int, began: float) -> None:
        """`prompt` is the number of its tokens."""
        self._metrics, self._model, self._prompt, self._began = metrics, model, prompt, began
        self._first = self._last = self._finished = began
        self._tokens = self._first_tokens = self._cached = 0
        self._is_read = False
        self._finish = ""

    def add(self, tokens: int, finish: Finish | None, cached: int, now: float) -> None:
        """Note a piece of the output. `cached` tokens of the prompt needed no computing."""
        if not tokens and finish is None:
            return
        metrics, model = self._metrics, self._model
        if not self._is_read:
            self._is_read, self._cached = True, cached
            metrics.prompt_tokens.labels(model).inc(self._prompt)
            metrics.looked_up.labels(model).inc(self._prompt)
            metrics.cached.labels(model).inc(cached)
        if tokens:
            if self._tokens:
                metrics.between_tokens.labels(model).observe(now - self._last)
            else:
                metrics.first_token.labels(model).observe(now - self._began)
                self._first, self._first_tokens = now, tokens
            metrics.generation_tokens.labels(model).inc(tokens)
            self._tokens += tokens
            self._last = now
        self._finish, self._finished = finish or "", now

    def end(self, name: str, pipeline: str, recoveries: int, *, failed: bool) -> None:
        """Note that the request has ended; unless it is complete, it has `failed` or its client
        has left."""
        metrics, model = self._metrics, self._model
        reason = self._finish or ("error" if failed else "abort")
        metrics.ended.labels(model, reason).inc()
        if self._finish:
            metrics.whole.labels(model).observe(self._finished - self._began)
            metrics.prompt_lengths.labels(model).observe(self._prompt)
            metrics.generation_lengths.labels(model).observe(self._tokens)
        if metrics.log_requests:
            more, seconds = self._tokens - self._first_tokens, self._last - self._first
            log.info(
                "request %s of %s: %s, %d tokens in, %d cached, %d out, TTFT %s, %s, "
                "pipeline %s, recoveries: %d",
                name,
                model,
                reason,
                self._prompt,
                self._cached,
                self._tokens,
                f"{self._first - self._began:.3f} s" if self._tokens else "unknown",
                f"{more / seconds:.1f} tokens/s" if more and seconds else "speed unknown",
                pipeline,
                recoveries,
            )

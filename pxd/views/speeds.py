"""Formats the speed of a pipeline, each metric with the load that it was measured under."""

from pxd.api_types.status import SpeedMetrics
from pxd.views.formats import format_latency, format_rate, format_three_digits

NOT_MEASURED = "speed not measured yet; run `pxd bench`"
ESTIMATE_DISCLAIMER = "Estimates are often off by 25%, and sometimes by a factor of two."


def format_device_speed(tflops: float, bandwidth_gbs: float) -> str:
    """Format a device's compute and bandwidth. Below 1 TFLOP/s, the unit is GFLOP/s."""
    unit, value = ("TFLOP/s", tflops) if tflops >= 1 else ("GFLOP/s", tflops * 1000)
    return f"{format_three_digits(value)} {unit}, {format_three_digits(bandwidth_gbs)} GB/s"


def format_speed(speed: SpeedMetrics) -> list[str]:
    """Return a phrase for each measured speed, such as "12 tokens/s at a context of 300"."""
    parts = []
    if speed.token_ms:
        context = f"at a context of {speed.context_tokens:,}"
        parts.append(f"{format_rate(1000 / speed.token_ms)} tokens/s {context}")
    if speed.concurrent_token_ms:
        many = f"each for {speed.concurrent_requests} requests at once"
        parts.append(f"{format_rate(1000 / speed.concurrent_token_ms)} tokens/s {many}")
    if speed.ttft_ms:
        prompt = f"for a prompt of {speed.prompt_tokens:,} tokens"
        parts.append(f"first token after {format_latency(speed.ttft_ms / 1000)} {prompt}")
    return parts

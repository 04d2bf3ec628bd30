"""Translates the exceptions of huggingface_hub into errors that tell the user what to do."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from pxd.models.errors import HubUnavailable, ModelError, NoSuchModel, RateLimited

MAX_WAIT_S = 300
"""The window of the hub's rate limit."""
_SECRET_IN_URL = re.compile(r"(?<=://)[^/\s@]+@|(?<=\w)\?[^\s'\"]+=[^\s'\"]+")


@contextmanager
def translate_hub_errors(name: str) -> Iterator[None]:
    """Set up the hub client, and turn whatever it raises into a `ModelError` that says what to
    do."""
    from huggingface_hub import errors
    from huggingface_hub.utils import httpx

    from pxd.store.transfer import hub_client

    hub_client.install()
    try:
        yield
    except ModelError:
        raise
    except errors.GatedRepoError as error:
        raise ModelError(
            f"{name} is gated: accept its terms on Hugging Face, then set HF_TOKEN to a token "
            "for that account"
        ) from error
    except errors.RepositoryNotFoundError as error:
        raise NoSuchModel(
            f"Hugging Face has no model {name}, or it is private: check the spelling, or set "
            "HF_TOKEN to a token with access to it"
        ) from error
    except errors.OfflineModeIsEnabled as error:
        raise HubUnavailable(f"HF_HUB_OFFLINE is set; unset it to download {name}") from error
    except (httpx.ConnectError, httpx.ProxyError, httpx.TimeoutException) as error:
        raise _unreachable_error(error) from error
    except httpx.RequestError as error:
        raise HubUnavailable("the connection to Hugging Face broke off") from error
    except errors.HfHubHTTPError as error:
        status = error.response.status_code
        if status == 429:
            raise RateLimited(_parse_wait(error.response.headers)) from error
        kind = HubUnavailable if status >= 500 or status == 408 else ModelError
        raise kind(
            f"{name} could not be downloaded: Hugging Face responded with HTTP status {status}; "
            "check HF_TOKEN and any proxy or mirror, or try again later"
        ) from error
    except OSError as error:
        raise ModelError(f"{name} could not be downloaded: {redact_error(error)}") from error
    except errors.HFValidationError as error:
        raise ModelError(f"{name} is not a Hugging Face ID: {error}") from error
    except Exception as error:
        # The client may raise anything, and a broken download must not end the daemon.
        reason = f"{type(error).__name__}: {redact_error(error)}"
        raise ModelError(f"{name} could not be downloaded: {reason}") from error


def _parse_wait(headers: Mapping[str, str]) -> int:
    """Return the seconds that `Retry-After`, or the hub's `RateLimit`, asks for; else 0."""
    seconds = re.match(r"(\d{1,9})", headers.get("retry-after", ""))
    seconds = seconds or re.search(r"\br=0; *t=(\d{1,9})", headers.get("ratelimit", ""))
    return min(int(seconds[1]), MAX_WAIT_S) if seconds else 0


def _unreachable_error(error: Exception) -> ModelError:
    why = re.sub(r"\[Errno -?\d+\] ", "", redact_error(error)) or type(error).__name__
    return HubUnavailable(f"Hugging Face cannot be reached ({why}); check the internet connection")


def redact_error(error: Exception) -> str:
    """Return an error's text without credentials and queries in URLs. Every node and client can
    read why a model is missing, and a URL may contain a mirror's password or a signature."""
    return _SECRET_IN_URL.sub("", str(error))

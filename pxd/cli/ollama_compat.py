"""Handles the commands and options that people know from Ollama, or guess."""

from itertools import takewhile

from pxd.cli.options import UsageError

_REGISTRY = "pxd has no registry or accounts. For gated models, set HF_TOKEN before `pxd start`"
_SETTINGS = "`pxd show MODEL` shows a model's settings, and `pxd set MODEL` changes them"
_MODEL_CARD = "see the model's page on Hugging Face"
_MIRROR = "pxd downloads from Hugging Face, or from the mirror in HF_ENDPOINT"

_COMMAND_HINTS = {
    "serve": "`pxd start` starts pxd, and `pxd service install` runs it as a service",
    "push": "the machines of a cluster copy models from each other automatically",
    **dict.fromkeys(("signin", "signout", "login", "logout"), _REGISTRY),
    "chat": "use `pxd run`",
    "models": "`pxd list` shows your models, and `pxd search` recommends others",
    "download": "use `pxd pull MODEL`",
    "load": "`pxd run MODEL` loads a model on demand, and `pxd pin MODEL` keeps it loaded",
    "unload": "use `pxd stop MODEL`",
    "unset": "use `pxd set MODEL --unset SETTING`",
    **dict.fromkeys(("remove", "delete"), "use `pxd rm MODEL`"),
    "leave": "`pxd stop` leaves the cluster until the next start. If it will not return, "
    "run `pxd forget MACHINE` on another one",
}
"""What to do instead of a command that pxd lacks."""

_OPTION_HINTS = {
    **dict.fromkeys(("run --insecure", "pull --insecure"), _MIRROR),
    "run --nowordwrap": "only the interactive chat wraps lines; `pxd run MODEL PROMPT` does not",
    "run --truncate": "use `pxd set MODEL --truncate`",
    "run --dimensions": "set `dimensions` in a request to /v1/embeddings",
    "run --experimental": "`pxd launch` starts a coding agent",
    "run --model": "the model is the first argument: `pxd run MODEL`",
    **{
        f"{command} {flag}": f"it is a setting of the model: `pxd set MODEL {flag}`"
        for command in ("run", "pull", "pin", "start", "launch")
        for flag in (
            "--context",
            "--kv-bits",
            "--replicas",
            "--parallel",
            "--vision",
            "--no-vision",
        )
    },
    **{
        f"{command} {flag}": "use `pxd set MODEL --context TOKENS`"
        for command in ("run", "pull", "pin", "start", "launch", "set")
        for flag in ("--ctx-size", "--num-ctx", "--num_ctx", "--max-model-len")
    },
    **{
        f"{command} --node": "it must run on that machine, or on another of its cluster as "
        f"`pxd {command} MACHINE`"
        for command in ("logs", "restart")
    },
    **{
        f"{command} --node": "it must run on the machine that it is for"
        for command in ("start", "join", "service", "update", "uninstall")
    },
    "pin --adapter": "use it with `pxd pull`, then pin the copy",
    "show --parameters": _SETTINGS,
    **dict.fromkeys(("create --quantize", "create -q"), "pull a file that has that quantization"),
    **dict.fromkeys(("show --verbose", "show -v"), "`pxd show MODEL --json` prints everything"),
    **dict.fromkeys(("show --license", "show --template"), _MODEL_CARD),
    "launch --config": "`pxd launch AGENT --print` prints the settings without starting the agent",
}
"""What to do instead of an option that a command lacks."""

_THINK = {
    "true": "on",
    "false": "off",
    **{value: value for value in ("on", "off", "low", "medium", "high")},
}
"""The value of `--reasoning` for each value of `--think`."""


def reject_unsupported(command: str, arguments: list[str]) -> None:
    """Raise `UsageError` with the alternative for a command or option that pxd lacks."""
    if hint := _COMMAND_HINTS.get(command):
        raise UsageError(f"`{command}` is not a pxd command; {hint}")
    for argument in takewhile(lambda arg: arg != "--", arguments):
        flag = argument.partition("=")[0]
        if hint := _OPTION_HINTS.get(f"{command} {flag}"):
            raise UsageError(f"{command} has no {flag} option; {hint}")


def translate_arguments(command: str, arguments: list[str]) -> list[str]:
    """Return the command line with other tools' spellings replaced by pxd's."""
    if command == "ls":
        return ["list", *arguments]
    if command == "join":  # It always detaches.
        return [command, *(arg for arg in arguments if arg not in ("--detach", "-d"))]
    if command == "run":
        return [command, *_translate_run_arguments(arguments)]
    return [command, *arguments]


def _translate_run_arguments(arguments: list[str]) -> list[str]:
    """Turn `--think false` into `--reasoning=off`, and `--keepalive` into `--keep-alive`."""
    line = []
    rest = list(arguments)
    while rest and rest[0] != "--":
        flag, equals, value = rest.pop(0).partition("=")
        if flag == "--think":
            if not value:
                value = rest.pop(0) if rest and rest[0] in _THINK else "true"
            line.append(f"--reasoning={_THINK.get(value, value)}")
        elif flag == "--keepalive":
            line.append("--keep-alive" + equals + value)
        else:
            line.append(flag + equals + value)
    return line + rest

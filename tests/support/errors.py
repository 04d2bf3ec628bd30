"""The errors that end a measurement."""


class BenchError(Exception):
    """A measurement cannot go on; the message says why."""


def messages(group: BaseExceptionGroup[BenchError]) -> list[str]:
    found = []
    for error in group.exceptions:
        found += messages(error) if isinstance(error, BaseExceptionGroup) else [str(error)]
    return found

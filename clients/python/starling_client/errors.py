"""The text of each error is the reason that the server or the command line has given."""

import contextlib
from collections.abc import Iterator


class StarlingError(Exception):
    """The base class. It is raised itself if a model has failed, or a rollout is held."""


class InvalidRequest(StarlingError):
    """The rows, the model or an argument were refused."""


class TooLarge(InvalidRequest):
    """The request or its response exceeds a limit of the node."""


class NotFound(StarlingError):
    """There is no such model, version or prediction."""


class PermissionDenied(StarlingError):
    """The token is missing, wrong, or has too small a role."""


class Unavailable(StarlingError):
    """No node answers, the cluster is overloaded, or the time is up. Trying again may help."""


class RolledBack(StarlingError):
    """A release was rolled back, aborted or undone."""


class BinaryNotFound(StarlingError):
    """The call needs the program `starling`."""


@contextlib.contextmanager
def explained(failure: str, advice: str) -> Iterator[None]:
    """Turns an error of a library or of the user's code into one that says what has failed, and what to do."""
    try:
        yield
    except StarlingError:
        raise
    except Exception as error:
        raise InvalidRequest(f"{failure}: {type(error).__name__}: {str(error).rstrip('. ')}. {advice}") from error

"""The errors of backup repositories. Each message names the repository."""


class RepositoryError(Exception):
    """The base class of all repository errors."""


class RepositoryUnavailableError(RepositoryError):
    """The storage cannot be read or written."""


class NotARepositoryError(RepositoryError):
    """The location contains no repository, or a repository in an unsupported format."""


class MissingManifestError(NotARepositoryError):
    """The location contains objects, but no manifest."""


class OtherChainError(RepositoryError):
    """The repository contains another cluster, or another branch of the chain."""


class NotInRepositoryError(RepositoryError):
    """The repository does not contain the requested block or time."""


class DamagedRepositoryError(RepositoryError):
    """A segment is missing or invalid. `index` is the first block that cannot be read."""

    def __init__(self, location: str, index: int, what: str) -> None:
        super().__init__(f"{location} failed verification: block {index}: {what}")
        self.index = index
        self.what = what

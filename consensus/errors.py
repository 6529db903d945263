"""The base class of the errors that applications catch."""

import copyreg


class PicklableError(Exception):
    """An error that keeps its message and attributes when it is pickled or copied.

    By default, unpickling calls the constructor with the message as its only argument. That fails
    for any other signature, and the failure hangs a `multiprocessing.Pool`.
    """

    def __reduce__(self) -> tuple[object, ...]:
        """Rebuild the error without calling its constructor."""
        return vars(copyreg)["__newobj__"], (type(self), *self.args), vars(self)

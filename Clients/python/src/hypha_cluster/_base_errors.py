"""The exceptions that the modules below `models` need. Applications import them from `errors`."""


class HyphaError(Exception):
    """The base class of this package's errors."""


class BlobError(HyphaError):
    """A file or a large value is unreadable, does not match its digest, or is too large to load. A retry cannot help."""

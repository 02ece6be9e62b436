"""The error for an integration whose framework is missing."""

import contextlib
from collections.abc import Iterator


@contextlib.contextmanager
def requires(extra: str) -> Iterator[None]:
    """Surrounds the imports that an extra of this package provides."""
    try:
        yield
    except ImportError as error:
        raise ImportError(
            f"hypha_cluster.{extra.replace('-', '_')} needs a package that is missing or has another version ({error}); "
            f"run: pip install 'hypha-cluster[{extra}]'",
            name=error.name,
        ) from error

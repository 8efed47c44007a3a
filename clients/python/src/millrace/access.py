"""The permissions of access tokens (docs/guides/access.md)."""

import dataclasses
from collections.abc import Sequence
from typing import Any


@dataclasses.dataclass(frozen=True)
class Prefix:
    """All names that start with this text. An empty prefix matches all names."""

    text: str


@dataclasses.dataclass(frozen=True, kw_only=True)
class Scope:
    """The operations and resources that a token may use. A `str` is exactly one name."""

    ops: Sequence[str]
    """The names of the operations, such as `append` or `list-streams`."""
    basins: str | Prefix | None = None
    """By default, there are none."""
    streams: str | Prefix | None = None
    """The streams in those basins. By default, there are none."""
    consumers: str | Prefix | None = None
    """The named consumers in those basins. By default, they have the same names as the streams."""
    access_tokens: str | Prefix | None = None
    """The tokens that the token may issue and revoke. By default, there are none."""


def encode_scope(scope: Scope) -> dict[str, Any]:
    encoded: dict[str, Any] = {"ops": list(scope.ops)}
    for kind in ("basins", "streams", "consumers", "access_tokens"):
        if (names := getattr(scope, kind)) is not None:
            encoded[kind] = {"prefix": names.text} if isinstance(names, Prefix) else {"exact": names}
    return encoded

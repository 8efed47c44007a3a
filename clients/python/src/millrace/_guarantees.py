"""The comparison with which an `ensure` finds that an existing basin or stream protects records less than requested."""

import dataclasses
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Self

from ._call import query
from ._transport import Request, Transport
from .errors import Error

_OMITTED_RETENTION = 7 * 24 * 3600
"""The retention of new streams in a basin whose configuration has none, as in S2."""


@dataclasses.dataclass(frozen=True)
class Guarantees:
    """The part of a configuration that protects records. The default guarantees nothing."""

    retention: float = 0
    retention_bytes: float = 0
    is_in_object_storage: bool = False
    """True for the storage classes that lose nothing if all disks are lost."""
    is_encrypted: bool = False

    @classmethod
    def requested(cls, fields: Mapping[str, Any] | None, cipher: str | None = None) -> Self:
        """Returns what a stream's configuration in the form of the HTTP API requests."""
        fields = fields or {}
        retention = fields.get("retention_policy") or {"age": 0}
        size = fields.get("retention_bytes") or 0
        return cls(
            retention=retention.get("age", math.inf),
            retention_bytes=math.inf if size == "unlimited" else size,
            is_in_object_storage=fields.get("storage_class") not in (None, "native"),
            is_encrypted=cipher is not None,
        )

    @classmethod
    def existing(cls, fields: Mapping[str, Any] | None, cipher: str | None = None) -> Self:
        """Returns what a stream with this configuration from the server gets."""
        omitted = {"retention_policy": {"age": _OMITTED_RETENTION}, "retention_bytes": "unlimited"}
        present = {name: value for name, value in (fields or {}).items() if value is not None}
        return cls.requested(omitted | present, cipher)

    async def check(self, resource: str, read_existing: Callable[[], Awaitable[Self]]) -> None:
        """Raises `Error` if `resource` gives less than this. Calls `read_existing` only if this requests anything."""
        if self == Guarantees():
            return
        try:
            existing = await read_existing()
        except Error as error:
            if error.code != "permission_denied":
                raise
            hint = "ensure must read the existing configuration, to compare it with the requested one"
            raise Error(error.code, f"{error.message}; {hint}", error.status) from None
        if shortfalls := ", and ".join(self._shortfalls(existing)):
            hint = "change its configuration, or request no more than it has"
            message = f"{resource} exists, but gives less than requested: {shortfalls}; {hint}"
            raise Error("resource_already_exists", message)

    def _shortfalls(self, existing: Self) -> list[str]:
        shortfalls = []
        if existing.retention < self.retention:
            shortfalls.append(f"its retention is {existing.retention} seconds")
        if existing.retention_bytes < self.retention_bytes:
            shortfalls.append(f"its size limit is {existing.retention_bytes} bytes")
        if self.is_in_object_storage and not existing.is_in_object_storage:
            shortfalls.append("its storage class is native")
        if self.is_encrypted and not existing.is_encrypted:
            shortfalls.append("it has no cipher")
        return shortfalls


async def real_class(transport: Transport, named: str | None) -> str | None:
    """Returns the class of a new stream that names the class `named`, which may be absent or lack buckets."""

    def decode(locations: Any) -> str:
        wanted: str = named or locations[0]["default_storage_class"]
        return wanted if wanted in locations[0]["storage_classes"] else "native"

    try:
        return await query(transport, Request("GET", "/locations", {}), decode)
    except Error as error:
        if error.code != "permission_denied":
            raise
        return named

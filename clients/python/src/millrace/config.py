"""The configurations of basins and streams, and their encoding in JSON. Times are in seconds."""

import dataclasses
import math
from collections.abc import Collection, Mapping
from typing import Any, Literal

from .errors import Error

StreamField = Literal[
    "storage_class",
    "retention",
    "retention_bytes",
    "timestamping",
    "uncapped_timestamps",
    "delete_on_empty",
    "compaction",
]
"""The name of a field of `StreamConfig`."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Compaction:
    """Key compaction, which keeps only the newest record of each key. The retention still applies."""

    key_header: str | None = None
    """The name of the header that holds a record's key. The default is `key`."""
    min_lag: float | None = None
    """The minimum age of a record before compaction may remove it, in seconds."""
    max_lag: float | None = None
    """The age at which records are compacted regardless of `min_dirty_ratio`, in seconds."""
    tombstone_retention: float | None = None
    """The seconds for which a tombstone stays after it was first compacted. The default is one day."""
    min_dirty_ratio: float | None = None
    """The uncompacted share of the stream's bytes at which compaction starts, from 0 to 1. The default is 0.5."""
    min_dirty_bytes: int | None = None
    """The uncompacted bytes below which the ratio starts no compaction. The default is 16 MiB."""
    min_dirty_age: float | None = None
    """The age of the uncompacted records at which `min_dirty_bytes` no longer applies. The default is 600 seconds."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class StreamConfig:
    """The configuration of a stream. In a new stream, a field that is None gets the basin's default."""

    storage_class: Literal["native", "express", "standard"] | None = None
    retention: float | None = None
    """The age at which records expire, in whole seconds. `math.inf` keeps them."""
    retention_bytes: float | None = None
    """The oldest records are trimmed while the others have at least this many metered bytes, which must not be 0.

    `math.inf` sets no limit, even if the basin's default has one. The server's responses have None instead.
    """
    timestamping: Literal["client-prefer", "client-require", "arrival"] | None = None
    """The source of the records' timestamps. The default is `client-prefer`."""
    uncapped_timestamps: bool | None = None
    """Whether a client's timestamp may be in the future. By default, it is capped at the time of arrival."""
    delete_on_empty: float | None = None
    """An empty stream is deleted this many whole seconds after its last append. 0 disables that."""
    compaction: Compaction | None = None


@dataclasses.dataclass(frozen=True, kw_only=True)
class BasinConfig:
    """The configuration of a basin."""

    default_stream_config: StreamConfig = StreamConfig()
    """The defaults for the fields that the configuration of a new stream leaves out."""
    stream_cipher: Literal["aegis-256", "aes-256-gcm"] | None = None
    """The cipher of new streams. By default, they are not encrypted."""
    allow_multiple_keys: bool = False
    """Lets new encrypted streams accept other keys than that of their first record."""
    create_stream_on_append: bool = False
    create_stream_on_read: bool = False


def encode_basin_config(config: BasinConfig | Mapping[str, Any] | None) -> dict[str, Any]:
    if not isinstance(config, BasinConfig):
        return dict(config or {})
    fields = vars(config) | {"default_stream_config": encode_stream_config(config.default_stream_config)}
    if not config.allow_multiple_keys:
        # A node of 0.8.0 rejects the field.
        del fields["allow_multiple_keys"]
    return fields


def encode_stream_config(
    config: StreamConfig | Mapping[str, Any] | None, reset: Collection[StreamField] = ()
) -> dict[str, Any]:
    """Leaves out the fields that are None, and sets those in `reset` to null."""
    if not isinstance(config, StreamConfig):
        if reset:
            raise Error("invalid", "with reset, the configuration must be a StreamConfig")
        return dict(config or {})
    fields = _present(vars(config))
    for field in reset:
        if field not in vars(config) or field in fields:
            raise Error("invalid", f"cannot reset {field!r}: it must be a field of StreamConfig that is not also set")
        fields[field] = None
    encoded: dict[str, Any] = {}
    for name, value in fields.items():
        if name in _TIMESTAMPING_KEYS:
            encoded.setdefault("timestamping", {})[_TIMESTAMPING_KEYS[name]] = value
        else:
            key = "retention_policy" if name == "retention" else name
            encoded[key] = None if value is None else _encode_value(name, value)
    return encoded


def decode_stream_config(body: Any) -> StreamConfig:
    retention = body.get("retention_policy")
    timestamping = body.get("timestamping") or {}
    return StreamConfig(
        storage_class=body["storage_class"],
        retention=retention.get("age", math.inf) if retention else None,
        retention_bytes=body.get("retention_bytes"),
        timestamping=timestamping.get("mode"),
        uncapped_timestamps=timestamping.get("uncapped"),
        delete_on_empty=(body.get("delete_on_empty") or {}).get("min_age_secs"),
        compaction=_decode_compaction(body["compaction"]) if body.get("compaction") else None,
    )


def _encode_value(name: str, value: Any) -> Any:
    match name:
        case "retention":
            return {"infinite": {}} if value == math.inf else {"age": math.ceil(_duration(name, value))}
        case "retention_bytes" if value == math.inf:
            return "unlimited"
        case "delete_on_empty":
            return {"min_age_secs": math.ceil(_duration(name, value))}
        case "compaction":
            fields = _present(vars(value))
            times = {f"{key}_ms": round(1000 * _duration(key, fields.pop(key))) for key in _TIMES if key in fields}
            return fields | times
    return value


def _decode_compaction(body: Any) -> Compaction:
    times = {name: body[f"{name}_ms"] / 1000 for name in _TIMES if body.get(f"{name}_ms") is not None}
    others = {name: body[name] for name in ("key_header", "min_dirty_ratio", "min_dirty_bytes")}
    return Compaction(**times, **others)


def _duration(name: str, seconds: float) -> float:
    if not 0 <= seconds < math.inf:
        raise Error("invalid", f"{name} must be a finite number of seconds, and not negative, unlike {seconds}")
    return seconds


def _present(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


_TIMESTAMPING_KEYS = {"timestamping": "mode", "uncapped_timestamps": "uncapped"}
_TIMES = ("min_lag", "max_lag", "tombstone_retention", "min_dirty_age")
"""The fields of `Compaction` that the HTTP API has in milliseconds."""

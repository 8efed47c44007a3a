"""Reads the layouts of segments, tables and chunks (docs/contributors/formats.md), and finds records in them.

Each record has a label with its number. The drill thus finds its copies without the server's indexes.
"""

import contextlib
import dataclasses
import pathlib
import re
import struct
from collections.abc import Iterator
from compression import zstd

LABEL_START = b"<drill "
LABEL_DIGITS = 6
BLOCK_BYTES = 4096
HEADER_BYTES = 64
SEGMENT_BYTES = 16 << 20
TABLE_FOOTER_BYTES = 128
ZSTD_MAGIC = bytes.fromhex("28b52ffd")


def label(number: int) -> str:
    return f"{LABEL_START.decode()}{number:0{LABEL_DIGITS}}>"


def find_labels(data: bytes) -> dict[int, int]:
    """Returns the number of each record in `data`, with the offset of its label."""
    found, at = {}, -1
    while (at := data.find(LABEL_START, at + 1)) >= 0:
        digits = data[at + len(LABEL_START) : at + len(LABEL_START) + LABEL_DIGITS]
        if digits.isdigit():
            found[int(digits)] = at
    return found


@dataclasses.dataclass
class Segment:
    """The offsets of the parts of a segment. Those of the leftovers in a recycled file are omitted."""

    extents: list[int] = dataclasses.field(default_factory=list)
    frames: list[int] = dataclasses.field(default_factory=list)
    labels: dict[int, int] = dataclasses.field(default_factory=dict)
    end: int = BLOCK_BYTES

    @classmethod
    def read(cls, path: pathlib.Path) -> Segment:
        data, segment = path.read_bytes(), cls()
        while _starts_extent(path, segment.end, data[segment.end : segment.end + HEADER_BYTES]):
            (frames_bytes,) = struct.unpack_from("<I", data, segment.end + 40)
            segment.extents.append(segment.end)
            at = segment.end + HEADER_BYTES
            frames_end = at + frames_bytes
            while at < frames_end:
                segment.frames.append(at)
                at += HEADER_BYTES + struct.unpack_from("<I", data, at + 4)[0]
            segment.end = -(-frames_end // BLOCK_BYTES) * BLOCK_BYTES
        segment.labels = find_labels(data[: segment.end])
        return segment


def written_segments(data: pathlib.Path) -> list[pathlib.Path]:
    """Returns the segments of a data directory that have an extent, oldest first."""
    written = []
    for path in sorted(data.glob("log/00/*.seg")):
        # A running node renames a segment when it recycles it.
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            file.seek(BLOCK_BYTES)
            if _starts_extent(path, BLOCK_BYTES, file.read(HEADER_BYTES)):
                written.append(path)
    return written


def table_blocks_bytes(table: bytes) -> int:
    (blocks_count,) = struct.unpack_from("<I", table, len(table) - TABLE_FOOTER_BYTES + 28)
    return blocks_count * BLOCK_BYTES


def chunk_index_start(chunk: bytes) -> int:
    footer = chunk.rindex(b"MRTABLE1")
    (table_bytes,) = struct.unpack_from("<Q", chunk, footer + 40)
    return footer + TABLE_FOOTER_BYTES - table_bytes


def records_in(path: pathlib.Path) -> set[int]:
    """Returns the numbers of the records in a segment or an object, or nothing if the server has just deleted it."""
    try:
        if path.suffix == ".seg":
            return set(Segment.read(path).labels)
        data = path.read_bytes()
    except FileNotFoundError:
        return set()
    return {*find_labels(data), *find_labels(b"".join(_decompress_units(data)))}


def _starts_extent(path: pathlib.Path, offset: int, header: bytes) -> bool:
    lsn = int(path.stem, 16) * SEGMENT_BYTES + offset
    return header.startswith(b"MXT1") and header[16:24] == lsn.to_bytes(8, "little")


def _decompress_units(data: bytes) -> Iterator[bytes]:
    for magic in re.finditer(re.escape(ZSTD_MAGIC), data):
        # Other bytes can look like the start of a unit.
        with contextlib.suppress(zstd.ZstdError):
            yield zstd.ZstdDecompressor().decompress(memoryview(data)[magic.start() :])

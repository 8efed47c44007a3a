"""The kinds of files and objects, and the choice and injection of one fault in them."""

import dataclasses
import enum
import os
import pathlib
import random
import re
from collections.abc import Sequence

import stored
from deployment import Deployment, files_in
from harness.servers.millrace_process import Millrace


class Place(enum.Enum):
    NODE = enum.auto()
    BUCKET = enum.auto()


@dataclasses.dataclass(frozen=True)
class Kind:
    name: str
    place: Place
    # Matches the path within the data directory or the bucket. Without one, the kind has all files of no other kind.
    pattern: str | None
    # The kind's share of the faults.
    weight: int = 1

    @property
    def is_chunk(self) -> bool:
        return "chunk" in self.name

    @property
    def has_records(self) -> bool:
        return self.is_chunk or self.name.endswith("-journal")


SEGMENT = r"log/00/\w+\.seg"
CHUNK = r"0\w+/.*\.chunk"
CATALOG = r"catalog/\w+/\w{16}-\w{16}"
KINDS = [
    Kind("used-segment", Place.NODE, SEGMENT, 3),
    Kind("current-segment", Place.NODE, SEGMENT, 3),
    Kind("unused-segment", Place.NODE, SEGMENT, 2),
    Kind("checkpoint", Place.NODE, r"log/00/checkpoint(\.2)?", 2),
    Kind("index-table", Place.NODE, r"log/00/\w+\.tbl", 3),
    Kind("table-list", Place.NODE, r"log/00/tables"),
    Kind("scrub-progress", Place.NODE, r"log/00/scrub"),
    Kind("class-cache", Place.NODE, r"(standard|express)\.tmp/.*"),
    Kind("millrace.toml", Place.NODE, r"millrace\.toml(\.2)?"),
    Kind("cluster.toml", Place.NODE, r"cluster\.toml(\.2)?"),
    Kind("node.pem", Place.NODE, r"node\.pem(\.2)?"),
    Kind("lives.json", Place.NODE, r"lives\.json"),
    Kind("other-file", Place.NODE, None),
    Kind("chunk-header", Place.BUCKET, CHUNK),
    Kind("chunk-frames", Place.BUCKET, CHUNK, 3),
    Kind("chunk-index", Place.BUCKET, CHUNK, 2),
    Kind("whole-chunk", Place.BUCKET, CHUNK, 2),
    Kind("class-chunk", Place.BUCKET, r"8\w+/.*\.chunk"),
    Kind("catalog", Place.BUCKET, rf"{CATALOG}(\.base)?", 2),
    Kind("delta", Place.BUCKET, rf"{CATALOG}\.delta-\w+"),
    Kind("note", Place.BUCKET, rf"{CATALOG}-\w+"),
    Kind("recovery-point", Place.BUCKET, r"recovery-point"),
    Kind("standard-journal", Place.BUCKET, r"journal/standard/\w+-\w+"),
    Kind("express-journal", Place.BUCKET, r"journal/express/\w+-\w+"),
    Kind("journal-file", Place.BUCKET, r"journal/\w+/files/\w+-\w{16}-\w+"),
    Kind("owner", Place.BUCKET, r"owner/\w+"),
    Kind("other-object", Place.BUCKET, None),
    Kind("journal-copy", Place.BUCKET, r"journal/\w+/files/.*copy.*"),
]
CHUNK_PARTS = {"chunk-header": "header", "chunk-frames": "frames", "chunk-index": "index"}


@dataclasses.dataclass
class Fault:
    path: pathlib.Path
    description: str
    # The contents before the fault, as a versioned bucket would keep them.
    original: bytes
    # The live records of which the damaged file or object had the only copy.
    sole_copies: set[int]


def inject(kind: Kind, deployment: Deployment, node: Millrace, live: set[int], rng: random.Random) -> Fault | None:
    """Damages one file or object of this kind. Returns None if there is none at the moment."""
    paths = _candidates(kind, deployment, node)
    # Most faults hit what the deployment needs: an object with live records, or the newest of its directory.
    if kind.has_records and rng.random() < 0.85:
        wanted = live
        if kind.pattern == CHUNK and rng.random() < 0.75:
            wanted = live & set().union(*map(stored.records_in, stored.written_segments(node.data)))
        paths = [path for path in paths if stored.records_in(path) & wanted] or paths
    elif kind.place is Place.BUCKET and rng.random() < 0.7:
        paths = list({path.parent: path for path in paths}.values()) if kind.pattern else paths
    if not paths:
        return None
    path = rng.choice(paths)
    try:
        original = path.read_bytes()
        sole_copies = _find_sole_copies(deployment, path, live)
        description = _damage(kind, path, original, live, rng)
    except FileNotFoundError:
        return None
    return Fault(path, f"{path.relative_to(deployment.folder)}: {description}", original, sole_copies)


def _candidates(kind: Kind, deployment: Deployment, node: Millrace) -> list[pathlib.Path]:
    roots = [node.data] if kind.place is Place.NODE else [deployment.tier, *deployment.zones]
    patterns = [kind.pattern] if kind.pattern else [each.pattern for each in KINDS if each.pattern]

    def is_of_kind(name: pathlib.Path) -> bool:
        return any(re.fullmatch(pattern, str(name)) for pattern in patterns) == bool(kind.pattern)

    paths = [path for root in roots for path in files_in(root) if is_of_kind(path.relative_to(root))]
    written = stored.written_segments(node.data)
    match kind.name:
        case "used-segment":
            return written[:-1]
        case "current-segment":
            return written[-1:]
        case "unused-segment":
            return [path for path in paths if path not in written]
    return paths


def _find_sole_copies(deployment: Deployment, path: pathlib.Path, live: set[int]) -> set[int]:
    """A node's files have none, because every record is also on another node or in a bucket."""
    objects = deployment.objects()
    sole_copies = stored.records_in(path) & live if path in objects else set()
    for other in [*deployment.segments(), *objects]:
        if sole_copies and other != path:
            sole_copies -= stored.records_in(other)
    return sole_copies


def _damage(kind: Kind, path: pathlib.Path, data: bytes, live: set[int], rng: random.Random) -> str:
    parts = _parts(path, data, live)
    if kind.name in CHUNK_PARTS:
        action, parts = "flip", {CHUNK_PARTS[kind.name]: parts[CHUNK_PARTS[kind.name]]}
    elif kind.name == "whole-chunk":
        action = rng.choice(["truncate", "remove"])
    else:
        action = rng.choice(["flip", "flip", "flip", "truncate", "remove"]) if data else "remove"
    if action == "remove":
        path.unlink()
        return "removed"

    part = rng.choice(list(parts))
    # Padding is the larger part of a small table, and the least interesting.
    offsets = [rng.choice(parts[part]) for _ in range(rng.choice([1, 50, 50, 50]))]
    offset = next((each for each in offsets if data[each]), offsets[0])
    before = path.stat()
    with path.open("r+b", buffering=0) as file:
        if action == "flip":
            bit = rng.randrange(8)
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1 << bit]), offset)
            description = f"bit {bit} of byte {offset} flipped ({part})"
        else:
            size = rng.choice([0, offset, offset, offset - offset % stored.BLOCK_BYTES])
            file.truncate(size)
            description = f"truncated from {len(data)} to {size} bytes"
        # The time of a file is the age of an object, which a fault does not change.
        os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
    return description


def _parts(path: pathlib.Path, data: bytes, live: set[int]) -> dict[str, Sequence[int]]:
    """Returns the offsets of each part of a file. Uniform offsets would hardly ever hit a header."""
    header = range(stored.HEADER_BYTES)
    parts: dict[str, Sequence[int]] = {"anywhere": range(len(data))}
    if path.suffix == ".chunk":
        index_start = stored.chunk_index_start(data)
        parts = {"header": header, "frames": range(len(header), index_start), "index": range(index_start, len(data))}
    elif path.suffix == ".tbl":
        parts["block"] = range(stored.table_blocks_bytes(data))
    elif path.suffix == ".seg":
        segment = stored.Segment.read(path)
        labels = [offset for number, offset in segment.labels.items() if number in live]
        parts |= {
            "segment header": header,
            "extent header": [start + at for start in segment.extents for at in header],
            "frame header": [start + at for start in segment.frames for at in header],
            "record": [start + at for start in labels for at in range(32)],
        }
    return {name: offsets for name, offsets in parts.items() if offsets}

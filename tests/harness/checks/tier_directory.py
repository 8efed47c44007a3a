"""Looks into the directory of a `file:` tier."""

import re
from pathlib import Path


def count_groups_with_catalog(tier: Path) -> int:
    """Counts the Raft groups that can be restored.

    A group's directory is no proof: it exists while the first catalog is still being written, and also holds notes.
    """
    catalogs = (path for path in tier.glob("catalog/0*/*") if re.fullmatch(r"[0-9a-f]{16}-[0-9a-f]{16}", path.name))
    return len({path.parent for path in catalogs})

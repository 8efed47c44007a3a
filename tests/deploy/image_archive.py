"""Writes a file in the format of `docker save`, for tests that have no container engine."""

import io
import json
import tarfile


def tarball(files, mode="w"):
    """Returns an archive with these contents, by path."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode=mode) as archive:
        for name, contents in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(contents)
            archive.addfile(member, io.BytesIO(contents))
    return buffer.getvalue()


def write_image(path, *binaries):
    """Writes an image with a base layer, and a further layer for each binary."""
    contents = [{"etc/hostname": b""}, *({"usr/local/bin/millrace": binary} for binary in binaries)]
    layers = {f"blobs/sha256/{number}": tarball(files) for number, files in enumerate(contents)}
    path.write_bytes(tarball(layers | {"manifest.json": json.dumps([{"Layers": list(layers)}]).encode()}, "w:gz"))

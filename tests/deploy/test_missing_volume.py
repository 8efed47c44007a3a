"""A server whose data volume is not mounted must not start as a new, empty server."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from harness.servers.millrace_process import Millrace, binary

EXIT_SYSTEM = 73
SMALL = ["--listen", "0", "--workers", "1", "--segment-bytes", "16MiB", "--log-bytes-max", "128MiB"]


class Host:
    """Runs each command in a new mount namespace, with its own home directory and /etc/fstab.

    `mounts` maps each mount point to the directory that is bound there, which stands for a disk.
    """

    def __init__(self, folder):
        self.home, self.volume, self.disk = (folder / name for name in ("home", "my volume", "disk"))
        for directory in (self.home, self.volume, self.disk):
            directory.mkdir()
        self.fstab = folder / "fstab"
        self.fstab.touch()
        self.mounted = {self.volume: self.disk}

    def command(self, mounts, *arguments):
        mounts = {"/etc/fstab": self.fstab} | mounts
        script = "".join(f"mount --bind {shlex.join([str(disk), str(point)])}; " for point, disk in mounts.items())
        enter = ["unshare", "--map-root-user", "--mount", "sh", "-ec", f'{script} exec "$@"', "sh"]
        return [*enter, "env", "--unset=XDG_STATE_HOME", f"HOME={self.home}", binary(), *arguments]

    def run(self, mounts, *arguments):
        return subprocess.run(self.command(mounts, *arguments), capture_output=True, text=True, timeout=60, check=False)

    def serve(self, mounts, *arguments):
        """Starts a server, stops it as soon as it listens, and returns its exit status and its output."""
        command = self.command(mounts, "serve", *SMALL, *arguments)
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as server:
            output = ""
            for line in server.stdout:
                output += line
                if "listening on " in line:
                    server.terminate()
        return server.returncode, output

    def start(self, mounts, *arguments):
        status, output = self.serve(mounts, *arguments)
        assert status == 0, output
        return output

    def refusal(self, mounts, *arguments):
        status, output = self.serve(mounts, *arguments)
        assert status == EXIT_SYSTEM and "but it is not mounted" in output, output
        assert not any(self.volume.iterdir())
        return output

    def notes(self):
        return list(self.home.rglob("*.note"))


@pytest.fixture
def host(tmp_path):
    if subprocess.run(["unshare", "--map-root-user", "--mount", "test", "-f", "/etc/fstab"], check=False).returncode:
        pytest.skip("needs a mount namespace and /etc/fstab")
    return Host(tmp_path)


def test_no_data_is_created_while_a_volume_is_missing_until_its_note_is_deleted(host, tmp_path):
    data = ["--data", host.volume / "data"]
    host.start(host.mounted, *data)
    note = Path(re.search("delete the note (.*)", host.refusal({}, *data))[1])
    assert host.notes() == [note]
    # systemd binds the directory of a service onto itself.
    host.refusal({host.volume: host.volume}, *data)
    (tmp_path / "link").symlink_to(host.volume)
    host.refusal({}, "--data", tmp_path / "link")
    assert "FAIL  data directory" in host.run({}, "doctor", *data, *SMALL).stdout

    elsewhere = ["--data", tmp_path / "elsewhere"]
    (tmp_path / "drive").mkdir()
    for command in (
        ["restore", "--from", tmp_path, *data],
        ["restore", "--from", tmp_path, *elsewhere, "--tier", f"file:{host.volume}"],
        ["restore", "--from", tmp_path, *elsewhere, "--drives", host.volume],
        ["drive", "add", *data, "--drives", tmp_path / "drive"],
        ["drive", "add", *elsewhere, "--drives", host.volume],
    ):
        result = host.run({}, *command)
        assert result.returncode == EXIT_SYSTEM and f"delete the note {note}" in result.stderr, result
    assert not any(host.volume.iterdir())

    note.unlink()
    host.start({}, *data)
    assert not host.notes()


def test_a_new_disk_and_data_that_was_moved_off_the_volume_start(host, tmp_path):
    host.start(host.mounted, "--data", host.volume)
    (new_disk := tmp_path / "new-disk").mkdir()
    host.start({host.volume: new_disk}, "--data", host.volume / "data")
    assert len(host.notes()) == 1
    (new_disk / "data").rename(host.volume / "data")
    assert "is not on its volume" in host.start({}, "--data", host.volume / "data")


def test_the_volumes_of_a_tier_and_of_drives_are_noted(host, tmp_path):
    drive, tier = tmp_path / "drive", f"file:{host.volume}/tier"
    for directory in (drive, tmp_path / "nvme"):
        directory.mkdir()
    mounts = host.mounted | {drive: tmp_path / "nvme"}
    settings = ["--data", tmp_path / "data", "--drives", drive]
    assert host.run(mounts, "drive", "add", *settings).returncode == 0
    host.start(mounts, *settings, "--tier", tier)
    assert {note.read_text() for note in host.notes()} == {f"{host.volume}\n", f"{drive}\n"}
    # The real tier would refuse a new server, because it has an owner.
    assert "refusing to create the tier" in host.refusal({}, "--data", tmp_path / "new", "--tier", tier)


def test_a_server_without_a_place_outside_its_volume_starts_and_notes_nothing(host, tmp_path):
    for home in (host.volume, tmp_path / "absent"):
        host.home = home
        host.start(host.mounted, "--data", host.volume / "data")
    assert not list(tmp_path.rglob("*.note")) and not host.home.exists()


def test_notes_are_bounded_and_those_of_existing_mount_points_are_kept(host, tmp_path):
    (place := host.home / ".local/state/millrace/mounts").mkdir(parents=True)
    (place / "oldest.note").write_text(f"{host.disk}\n")
    for number in range(100):
        (place / f"{number}.note").write_text(f"{tmp_path}/gone-{number}\n")
    host.start(host.mounted, "--data", host.volume)
    points = {note.read_text() for note in host.notes()}
    assert len(points) == 64 and {f"{host.disk}\n", f"{host.volume}\n"} <= points


def test_fstab_guards_the_first_start(host, tmp_path):
    (tmp_path / "link").symlink_to(host.volume)
    point = str(host.volume).replace(" ", "\\040")
    host.fstab.write_text(f"#/dev/old {point}/data xfs defaults 0 0\n/dev/new\t{point}   xfs  nofail  0 0\n")
    data = ["--data", tmp_path / "link/data"]
    assert f"/etc/fstab lists {host.volume}" in host.refusal({}, *data)
    assert "FAIL  data directory" in host.run({}, "doctor", *data, *SMALL).stdout
    assert "PASS  data directory" in host.run(host.mounted, "doctor", *data, *SMALL).stdout


def test_require_existing_data_refuses_only_a_directory_without_data(tmp_path, driver):
    data = tmp_path / "data"
    data.mkdir()
    command = [binary(), "serve", "--data", data, "--listen", "0", "--require-existing-data"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == EXIT_SYSTEM and "holds no data" in result.stderr, result
    assert not any(data.iterdir())
    for arguments in ([], ["--require-existing-data"]):
        with Millrace(data, driver, arguments):
            assert (data / "millrace.toml").exists()

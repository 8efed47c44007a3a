"""Lets days pass for a real server, with a preloaded library that shifts its clocks."""

import pathlib
import struct
import subprocess
import time


class Clock:
    """Shifts the clocks of the processes that have `environment`."""

    SHIFTS = struct.Struct("qq")

    def __init__(self, folder):
        library = folder / "shifted_clock.so"
        source = pathlib.Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
        self.file = folder / "shifts"
        self.file.write_bytes(self.SHIFTS.pack(0, 0))
        self.environment = {"LD_PRELOAD": str(library), "CLOCK_SHIFTS_FILE": str(self.file)}

    def shift(self, wall_seconds, monotonic_seconds):
        # The file is mapped, so it must not be truncated.
        with self.file.open("r+b") as file:
            file.write(self.SHIFTS.pack(wall_seconds, monotonic_seconds))

    def now(self):
        wall_seconds, _ = self.SHIFTS.unpack(self.file.read_bytes())
        return time.time() + wall_seconds

"""Drives the mode `calls` of a client's `scenario` program. docs/contributors/client-rules.md lists its commands."""

import dataclasses

from harness.clients.official_clients import Scenario


@dataclasses.dataclass(frozen=True)
class Repeat:
    """The acknowledgement of an append whose idempotency key was stored already."""

    seq_num: int


def parse_result(kind, words):
    if kind == "ack":
        return Repeat(int(words[0])) if words[1:] == ["repeat"] else int(words[0])
    if words[1:2] == ["epoch_mismatch"]:
        return (*words[:2], int(words[2]))
    return tuple(words[:2]) or kind


class Calls(Scenario):
    """The result of a call is a sequence number, a `Repeat`, "cancelled", or the outcome and the code of an error.

    The stream's epoch follows the code `epoch_mismatch`.
    """

    def __init__(self, program, endpoint, basin, *flags):
        super().__init__(program, "calls", endpoint, "--basin", basin.name, *flags)
        self._results = {}
        self._parsed_count = 0

    def start(self, *commands):
        """Starts the commands at the same time."""
        self.send(";".join(commands))

    def results(self, *names):
        """Waits for the next result of each of these calls."""
        self.wait_for(lambda lines: self._parse(lines) >= set(names), f"the results of {names[:5]}")
        return [self._results.pop(name) for name in names]

    def run(self, *commands):
        self.start(*commands)
        return self.results(*(command.split()[1] for command in commands))

    def _parse(self, lines):
        """Returns the names of the calls that have a result."""
        for kind, name, *words in lines[self._parsed_count :]:
            self._results[name] = parse_result(kind, words)
            self._parsed_count += 1
        return self._results.keys()

"""Drives the mode `manage` of a client's `scenario` program. docs/contributors/client-rules.md lists its commands."""

from harness.clients.official_clients import Scenario


class Manager(Scenario):
    """It runs one command at a time. The result of a command is its line of output."""

    def __init__(self, program, endpoint, basin, *flags):
        super().__init__(program, "manage", endpoint, "--basin", basin.name, *flags)
        self._sent_count = 0

    def start(self, command):
        self._sent_count += 1
        self.send(command)

    def result(self):
        """Waits for the result of the latest command."""
        self.wait_for_lines(self._sent_count)
        return " ".join(self.lines[self._sent_count - 1])

    def run(self, command):
        self.start(command)
        return self.result()

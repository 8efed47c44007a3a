"""The servers that write the fixtures and those that open them, and clients for both."""

import contextlib
import copy
import socket

from harness.kafka.kafka_clients import AuthorizedBasin, close_clients
from harness.kafka.kafka_servers import KafkaCluster, KafkaNode
from harness.servers.millrace_cluster import RetryingBasin
from harness.servers.millrace_process import wait_until

ROOT_TOKEN = "the-root-token-of-the-fixtures"
JOIN_SECRET = "the-join-secret-of-the-fixture-clusters"
# The number of data groups in every fixture.
GROUPS_COUNT = 4
# Offsets and transactional IDs expire by the settings of the server that opens a fixture.
ARGUMENTS = ["--kafka-offsets-retention", "36500d", "--kafka-transactional-id-retention", "36500d"]
# The peer addresses are in a cluster's data, and only one can change at a time. Each cluster therefore has a fixed
# loopback network, and a port outside the range of `free_port`.
PEER_NETWORKS = {
    "cluster-init": "127.50.1",
    "cluster-join": "127.50.2",
    "cluster-grown": "127.50.3",
    "cluster": "127.50.4",
    "recovered": "127.50.5",
}
PEER_PORT = 9050


def sasl_settings(user, secret):
    sasl = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    return {**sasl, "sasl.username": user, "sasl.password": secret}


class FixtureNode(KafkaNode):
    """A server with its data in `folder/name`. It requires access tokens."""

    client_settings = sasl_settings("root", ROOT_TOKEN)

    def __init__(self, folder, driver="auto", arguments=(), name="data", host="127.0.0.1"):
        super().__init__(folder, driver, [*ARGUMENTS, *arguments], root_token=ROOT_TOKEN, name=name, host=host)

    @contextlib.contextmanager
    def halted(self):
        """Like entering the node, for one that starts halted."""
        try:
            yield self.start_halted()
        finally:
            self.__exit__()

    def wait_until_resumed(self):
        wait_until(lambda: not self.is_halted() and self.is_serving(), "the node resumes", 60)

    def __exit__(self, *_):
        close_clients()
        super().__exit__()


class FixtureCluster(KafkaCluster):
    """The three nodes of the fixture `name`. Entering it reserves their peer addresses, and starts no node."""

    client_settings = FixtureNode.client_settings

    def __init__(self, folder, name, driver="auto", arguments=(), has_join_secret=True):
        self.network, self.reservation = PEER_NETWORKS[name], socket.socket(socket.AF_UNIX)
        if has_join_secret:
            (folder / "join-secret").write_text(JOIN_SECRET)
            arguments = [*arguments, "--join-secret-file", folder / "join-secret"]
        super().__init__(folder, driver, arguments, root_token=ROOT_TOKEN)

    def new_server(self, name, host, arguments):
        return FixtureNode(self.folder, self.driver, arguments, name, host)

    def node(self, number, zone=None):
        node = super().node(number, zone)
        node.peer = f"{self.network}.{number}:{PEER_PORT}"
        node.arguments[node.arguments.index("--peer-listen") + 1] = node.peer
        return node

    def start_nodes(self):
        """Starts the nodes that are not running, and waits until all are ready."""
        for node in self.nodes:
            if not node.alive():
                node.spawn()
        return self.wait()

    def __enter__(self):
        def reserve():
            with contextlib.suppress(OSError):
                self.reservation.bind(f"\0millrace-test-network-{self.network}")
                return True

        wait_until(reserve, f"no other test uses {self.network}.0/24", 300)
        return self

    def __exit__(self, *_):
        close_clients()
        super().__exit__()
        self.reservation.close()


class Client(AuthorizedBasin, RetryingBasin):
    """An HTTP client that waits for elections."""

    def __init__(self, server, basin="no-such-basin", token=ROOT_TOKEN):
        super().__init__(server.target, basin, token)

    @property
    def headers(self):
        return {"authorization": f"Bearer {self.token}"}

    def call(self, method, path, value=None):
        return succeed(self.send(method, path, value))


def succeed(response):
    """Returns the JSON body of a response that must be a success."""
    assert response.status < 300, response
    return response.json() if response.body else None


def as_principal(server, name, secret):
    """Returns the Kafka client helpers of `server` for another access token."""
    client = copy.copy(server)
    client.client_settings = sasl_settings(name, secret)
    return client


def tier_arguments(folder, flush_secs=1):
    return ["--tier", f"file:{folder}/bucket", "--tier-express", express_urls(folder), "--tier-flush", f"{flush_secs}s"]


def express_urls(folder):
    return ",".join(f"file:{folder}/express-{number}" for number in range(3))


def drives_arguments(folder):
    return ["--drives", f"{folder}/drive-0,{folder}/drive-1"]

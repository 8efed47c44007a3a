"""Runs the member of docs/guides/grpc-member.md, which has only generated stubs, as the page shows it."""

import contextlib
import signal
import sqlite3
import subprocess
import sys

import pytest

from harness.commands import guides
from harness.protocols.raw_subscription import lag, members_of, seek, wait_for_members
from harness.servers.millrace_cluster import Cluster, RetryingBasin
from harness.servers.millrace_process import ROOT, wait_until

PAGE = "guides/grpc-member.md"
CONSUMER = "balances"
ACCOUNTS = [f"accounts/{number}" for number in range(24)]

pytestmark = pytest.mark.guide("guides/grpc-member.md")


class Bank:
    """The consumer of the page, its members, and the balances that they must compute."""

    def __init__(self, cluster, folder, stack):
        self.cluster = cluster
        self.folder = folder
        self.stack = stack
        # The tests leave the last node running.
        self.basin = RetryingBasin(cluster.nodes[-1].target, "bank-basin")
        self.expected = {"accounts/alice": 70} | dict.fromkeys(ACCOUNTS, 0)
        self.rounds_count = 0

    def start_member(self, *nodes):
        """The member connects to the first of the nodes that responds."""
        addresses = [node.target.removeprefix("http://") for node in nodes]
        member = subprocess.Popen(
            [sys.executable, "member.py", *addresses],
            cwd=self.folder,
            env={"no_proxy": "*"},
            # A background job inherits an ignored SIGINT.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
        self.stack.enter_context(member)
        self.stack.callback(member.kill)
        return member

    def deposit(self):
        """Appends to every account. Each round has its own bit, so a repeat cannot make up for a loss."""
        amount = 1 << self.rounds_count
        for account in ACCOUNTS:
            stream = self.basin.stream(account)
            # The condition makes the retries idempotent.
            wait_until(lambda it=stream: it.append(str(amount), match_seq_num=self.rounds_count).status in (200, 412))
            self.expected[account] += amount
        self.rounds_count += 1

    def query(self, statement):
        with contextlib.closing(sqlite3.connect(self.folder / "balances.db", timeout=60)) as database, database:
            return database.execute(statement).fetchall()

    def check_balances(self):
        wait_until(lambda: lag(self.basin, CONSUMER)["records_behind"] == 0, "all records are committed", 120)
        assert dict(self.query("SELECT name, balance FROM accounts")) == self.expected


@pytest.fixture
def bank(guide, tmp_path, driver):
    folder = tmp_path / "member"
    folder.mkdir()
    [program] = [block.text for block in guides.code_blocks(PAGE) if block.language == "python"]
    (folder / "member.py").write_text(program)
    cluster = Cluster(tmp_path, driver, ["--segment-bytes", "16MiB"])
    cluster.groups_count = 6
    with cluster, contextlib.ExitStack() as stack:
        replacements = {"PATH/TO/millrace": ROOT, "python -m": f"{sys.executable} -m"}
        guides.shell(guide.script(), folder, replacements, {"S2_ACCOUNT_ENDPOINT": cluster.nodes[0].target})
        yield Bank(cluster, folder, stack)


def member_ids(bank):
    return {member["id"] for member in members_of(bank.basin, CONSUMER)}


def test_two_members_count_each_record_once_through_a_failover_a_crash_and_a_replay(bank):
    victim, *others = bank.cluster.nodes
    first = bank.start_member(victim, *others)
    second = bank.start_member(*others)
    wait_for_members(bank.basin, 2, CONSUMER)
    ids = member_ids(bank)
    bank.deposit()
    bank.check_balances()

    bank.cluster.move_leader(f"bank-basin/{ACCOUNTS[0]}", victim)
    bank.deposit()
    victim.kill_running()
    bank.deposit()
    bank.check_balances()
    wait_until(lambda: member_ids(bank) == ids, "both members continue with their IDs")

    # Every record arrives again, and is discarded.
    assert seek(bank.basin, CONSUMER, to="earliest").status == 200
    bank.deposit()
    second.kill()
    bank.deposit()
    bank.check_balances()

    first.send_signal(signal.SIGINT)
    assert first.wait(60) == 0
    bank.query("DELETE FROM accounts")
    assert seek(bank.basin, CONSUMER, to="earliest").status == 200
    bank.start_member(*others)
    bank.check_balances()


@pytest.mark.full
def test_members_outlast_a_slow_handler_a_frozen_node_and_a_new_consumer(bank):
    frozen, *others = bank.cluster.nodes
    slow = bank.start_member(*others)
    bank.start_member(frozen, *others)
    wait_for_members(bank.basin, 2, CONSUMER)
    ids = member_ids(bank)
    bank.deposit()
    bank.check_balances()

    # For the server, a stopped process is a slow handler. The other member must get its streams.
    slow.send_signal(signal.SIGSTOP)
    bank.deposit()
    bank.check_balances()
    slow.send_signal(signal.SIGCONT)
    wait_until(lambda: member_ids(bank) == ids, "the slow member has subscribed again")
    bank.deposit()
    bank.check_balances()

    slow.kill()
    frozen.process.send_signal(signal.SIGSTOP)
    try:
        bank.deposit()
        bank.check_balances()
    finally:
        frozen.process.send_signal(signal.SIGCONT)

    # The new consumer refuses the member's ID.
    assert bank.basin.send("DELETE", f"/consumers/{CONSUMER}").status in (200, 202, 204)
    creation = {"consumer": CONSUMER, "prefix": "accounts/"}
    wait_until(lambda: bank.basin.send("POST", "/consumers", creation).status in (200, 201))
    bank.deposit()
    bank.check_balances()

"""The Python client's blocking interface: threads, forks and signals."""

import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import millrace.blocking
import pytest

from harness.clients.client_workload import stored_bodies
from harness.faults.client_proxies import ScriptedHttpProxy, lost_response
from harness.protocols.raw_subscription import create_consumer, lag, members_of
from harness.servers.millrace_process import wait_until

pytestmark = [pytest.mark.millrace_only, pytest.mark.standalone]

FORKING_PROGRAM = """
import os, sys, warnings
import millrace.blocking

# Python warns of every fork in a process with threads, and the client has one.
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
with millrace.blocking.Client(sys.argv[1], silence_time=3600, retry_time=0) as client:
    stream = client.basin(sys.argv[2]).stream(sys.argv[3])
    stream.append("before")
    producer = stream.producer()
    for child in range(3):
        if os.fork() == 0:
            # With the parent's writer, the second child's batch would count as a repeat of the first one's.
            stream.append("child")
            try:
                producer.send("never")
            except millrace.Error as error:
                sys.exit(0 if "another process" in error.message else 1)
            sys.exit(1)
        assert os.wait()[1] == 0
    # The children have ended normally, and the parent's connections must still work.
    stream.append("after")
"""

MEMBER_PROGRAM = """
import signal, sys
import millrace.blocking

def handle(batch):
    print("started", flush=True)
    sys.stdin.readline()

signal.signal(signal.SIGINT, signal.default_int_handler)
consumer = millrace.blocking.Client(sys.argv[1]).basin(sys.argv[2]).consumer("c")
signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
try:
    consumer.run(handle)
except KeyboardInterrupt:
    print("interrupted")
"""


def python(program, *arguments):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen([sys.executable, "-c", program, *arguments], text=True, **pipes)


def finish(process, text=""):
    try:
        return *process.communicate(text, timeout=90), process.returncode
    finally:
        process.kill()


@pytest.fixture
def client(target):
    with millrace.blocking.Client(target) as client:
        yield client


def test_threads_share_a_stream_and_a_producer(client, basin, stream):
    handle = client.basin(basin.name).stream(stream.name)
    bodies = [str(number) for number in range(200)]
    with client.basin(basin.name).subscribe(stream.name) as events:
        with ThreadPoolExecutor(8) as threads, handle.producer() as producer:
            seq_nums = [ack.start for ack in threads.map(handle.append, bodies[:100])]
            seq_nums += [ticket.result() for ticket in threads.map(producer.send, bodies[100:])]
        assert next(events).records[0].seq_num == 0
    assert {record.seq_num: record.text for record in handle.read()} == dict(zip(seq_nums, bodies))
    with pytest.raises(millrace.ConditionFailed):
        handle.append("late", match_seq_num=0)


def test_retry_of_an_unknown_outcome_blocks(basin, stream):
    with (
        ScriptedHttpProxy(basin.target, Append=[lost_response] * 3) as proxy,
        millrace.blocking.Client(proxy.target, retry_time=0, silence_time=3600) as client,
    ):
        handle = client.basin(basin.name).stream(stream.name)
        append = pytest.raises(millrace.OutcomeUnknown, handle.append, "appended").value
        retry = pytest.raises(millrace.OutcomeUnknown, append.retry).value
        with pytest.raises(millrace.OutcomeUnknown) as end, handle.producer() as producer:
            producer.send("produced")
        refusal = pytest.raises(millrace.Error, producer.send, "refused").value
        assert [error.retry().start for error in (retry, end.value, refusal.__cause__)] == [0, 1, 1]
    assert stored_bodies(stream) == ["appended", "produced"]


def test_forked_processes_share_no_writer_and_no_connection(basin, stream):
    assert finish(python(FORKING_PROGRAM, basin.target, basin.name, stream.name)) == ("", "", 0)
    assert stored_bodies(stream) == ["before", "child", "child", "child", "after"]


@pytest.mark.parametrize(("number", "output"), [(signal.SIGINT, "interrupted\n"), (signal.SIGTERM, "")])
def test_signal_lets_the_running_handler_finish_and_commit(account, number, output):
    basin = account.create_basin()
    create_consumer(basin)
    basin.create_stream().append("record")
    member = python(MEMBER_PROGRAM, basin.target, basin.name)
    assert member.stdout.readline() == "started\n"
    member.send_signal(number)
    with pytest.raises(subprocess.TimeoutExpired):
        member.wait(1)
    assert finish(member, "continue\n") == (output, "", 0)
    assert lag(basin)["records_behind"] == 0


def test_thread_that_ignores_its_time_limit_keeps_its_slot_and_the_member_leaves(client, account):
    basin = account.create_basin()
    create_consumer(basin)
    basin.create_stream().append("record")
    consumer = client.basin(basin.name).consumer("c")
    batches, may_return = [], threading.Event()

    def handle(batch):
        batches.append(batch)
        may_return.wait()

    with ThreadPoolExecutor() as threads:
        running = threads.submit(consumer.run, handle, job_time_max=0.5)
        try:
            wait_until(lambda: batches and batches[0].cancelled.is_set(), "the cancellation")
            wait_until(lambda: not members_of(basin), "the member has left")
            assert len(batches) == 1 and lag(basin)["records_behind"] == 1
            may_return.set()
            wait_until(lambda: lag(basin)["records_behind"] == 0, "the retry is committed")
        finally:
            may_return.set()
            consumer.stop()
        running.result()
    assert batches[1].attempt == 2

"""However a Python program ends, the records of its producers are stored, or their number is logged."""

import subprocess
import sys
import textwrap

import pytest

from harness.clients.client_workload import stored_bodies
from harness.faults.client_proxies import ScriptedHttpProxy, refusal
from harness.protocols.raw_subscription import create_consumer
from harness.servers.millrace_process import free_port

pytestmark = [pytest.mark.millrace_only, pytest.mark.standalone, pytest.mark.ci]

WORDS = [str(number) for number in range(50)]

PRELUDE = """
import asyncio, atexit, contextlib, gc, os, signal, sys, threading, types

last_steps = []
atexit.register(lambda: [step() for step in last_steps])

import millrace.blocking

WORDS = [str(number) for number in range(50)]

def connect(kind=millrace.blocking.Client):
    client = kind(sys.argv[1], silence_time=3600, retry_time=3600, token=lambda: "any")
    return client, client.basin(sys.argv[2]).stream(sys.argv[3])

def fill(producer):
    for word in WORDS:
        producer.send(word)

async def fill_async(producer):
    for word in WORDS:
        await producer.send(word)

def generate(stream):
    with stream.producer() as producer:
        fill(producer)
        yield

async def generate_async(stream):
    async with stream.producer() as producer:
        await fill_async(producer)
        yield
"""

# `os._exit` shows that the step before it has waited, and not a later one.
STORING_PROGRAMS = {
    "break": """
        for _ in generate(connect()[1]):
            break
        os._exit(0)
    """,
    "async break": """
        async def main():
            async with contextlib.aclosing(generate_async(connect(millrace.Client)[1])) as steps:
                await anext(steps)
            os._exit(0)
        asyncio.run(main())
    """,
    "async exit": """
        async def main():
            try:
                async with connect(millrace.Client)[1].producer() as producer:
                    await fill_async(producer)
                    sys.exit(0)
            finally:
                os._exit(0)
        asyncio.run(main())
    """,
    "generator that outlives the interpreter": """
        steps = generate(connect()[1])
        next(steps)
    """,
    "generator that the client's thread collects": """
        steps = [generate(connect()[1])]
        next(steps[0])
        async def collect():
            steps.clear()
        millrace._loop_thread.run(collect)
    """,
    "late atexit handler": """
        producer = connect()[1].producer()
        last_steps.append(lambda: fill(producer))
    """,
    "fork": """
        client, stream = connect()
        with client, stream.producer() as producer:
            fill(producer)
            if os.fork() == 0:
                sys.exit(0)
            assert os.wait()[1] == 0
    """,
}

# No server listens, and the retry time is longer than the test waits.
DROPPING_PROGRAMS = {
    "Ctrl-C in a block": """
        client, stream = connect()
        with contextlib.suppress(KeyboardInterrupt), client, contextlib.closing(generate(stream)) as steps:
            next(steps)
            raise KeyboardInterrupt
    """,
    "Ctrl-C without a block": """
        fill(connect()[1].producer())
        raise KeyboardInterrupt
    """,
    "cancellation": """
        async def main():
            client, stream = connect(millrace.Client)
            async with client, contextlib.aclosing(generate_async(stream)) as steps:
                await anext(steps)
                asyncio.current_task().cancel()
                await asyncio.sleep(3600)
        asyncio.run(main())
    """,
    "end of the event loop": """
        async def main():
            await fill_async(connect(millrace.Client)[1].producer())
        asyncio.run(main())
        os._exit(0)
    """,
    "fork": """
        fill(connect()[1].producer())
        if os.fork() == 0:
            sys.exit(0)
        os.wait()
        raise KeyboardInterrupt
    """,
}

LATE_THREAD_PROGRAM = """
    def work():
        threading.main_thread().join()
        client, stream = connect()
        stream.append("late")
        consumer = client.basin(sys.argv[2]).consumer(sys.argv[3])
        consumer.run(lambda batch: (print(batch.records[0].text), consumer.stop()))
    # Almost every real program has imported this module, which registers its shutdown.
    import concurrent.futures.thread
    threading.Thread(target=work).start()
"""

GREEN_PROGRAM = """
    sys.modules["gevent.monkey"] = types.SimpleNamespace(is_module_patched=lambda name: name == "threading")
    try:
        connect()[1].append("never")
    except millrace.Error as error:
        print(error.outcome, threading.active_count(), error)
"""


def run(program, endpoint, stream):
    source = PRELUDE + textwrap.dedent(program)
    # Python 3.12 warns of a fork in a process with threads.
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", source, endpoint, stream.basin.name, stream.name]
    return subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)


@pytest.mark.parametrize("name", STORING_PROGRAMS)
def test_orderly_exit_stores_all_records(stream, name):
    # A program that does not wait ends before the retry.
    with ScriptedHttpProxy(stream.target, Append=[refusal("rate_limited", retry_after_ms=300)]) as proxy:
        result = run(STORING_PROGRAMS[name], proxy.target, stream)
    # aiohttp reports a client that is never closed.
    errors = [line for line in result.stderr.splitlines() if not line.startswith(("Unclosed client", "client_session"))]
    assert (result.returncode, errors) == (0, [])
    assert stored_bodies(stream) == WORDS


@pytest.mark.parametrize("name", DROPPING_PROGRAMS)
def test_exit_that_cannot_wait_logs_the_number_of_records_once(stream, name):
    result = run(DROPPING_PROGRAMS[name], f"http://127.0.0.1:{free_port()}", stream)
    assert result.stderr.count(f"with 50 unacknowledged records for stream {stream.name!r}") == 1, result.stderr


def test_blocking_client_resolves_names_and_runs_handlers_after_the_main_thread_has_ended(basin, stream):
    create_consumer(basin, stream.name, prefix=stream.name)
    with ScriptedHttpProxy(stream.target) as proxy:
        result = run(LATE_THREAD_PROGRAM, proxy.target.replace("127.0.0.1", "localhost"), stream)
    assert result.stdout == "late\n", result.stderr


def test_blocking_client_refuses_to_start_its_thread_under_gevent(stream):
    output = run(GREEN_PROGRAM, stream.target, stream).stdout
    assert output.startswith("no_effect 1 invalid") and "gthread" in output

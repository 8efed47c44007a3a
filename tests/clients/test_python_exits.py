"""However a Python program ends, the records of its producers are stored, or their number is logged."""

import subprocess
import sys
import textwrap
import threading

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

def connect(kind=millrace.blocking.Client, token=lambda: "any"):
    client = kind(sys.argv[1], silence_time=3600, retry_time=3600, token=token)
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

async def generate_with_client():
    client, stream = connect(millrace.Client)
    async with client, stream.producer() as producer:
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
    "async break at the end of main": """
        async def main():
            async for _ in generate_with_client():
                break
        asyncio.run(main())
        os._exit(0)
    """,
    "end of main while a generator is closing": """
        async def main():
            async for _ in generate_with_client():
                break
            await asyncio.sleep(0.1)
        asyncio.run(main())
        os._exit(0)
    """,
    "end of main while a client is closing": """
        async def main():
            client, stream = connect(millrace.Client)
            await fill_async(stream.producer())
            closing = asyncio.create_task(client.close())
            await asyncio.sleep(0)
        asyncio.run(main())
    """,
    "end of main without a block": """
        async def main():
            await fill_async(connect(millrace.Client)[1].producer())
        asyncio.run(main())
    """,
    "end of main during the call of a token source": """
        async def main():
            is_called = asyncio.Event()
            async def token():
                if not is_called.is_set():
                    is_called.set()
                    await asyncio.sleep(3600)
                return "any"
            await fill_async(connect(millrace.Client, token)[1].producer())
            await is_called.wait()
        asyncio.run(main())
    """,
    "async exit before the first step of the producer": """
        async def main():
            producer = connect(millrace.Client)[1].producer()
            for word in WORDS:
                producer.send_nowait(word)
            sys.exit(0)
        asyncio.run(main())
    """,
    "async generator that outlives main": """
        steps = generate_with_client()
        async def main():
            await anext(steps)
        asyncio.run(main())
    """,
    "signal handler": """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        async def main():
            async with contextlib.aclosing(generate_with_client()) as steps:
                await anext(steps)
                asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)
                await asyncio.sleep(3600)
        asyncio.run(main())
    """,
    "signal handler of the event loop": """
        async def main():
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, sys.exit)
            client, stream = connect(millrace.Client)
            async with client, stream.producer() as producer:
                await fill_async(producer)
                signal.raise_signal(signal.SIGTERM)
                await asyncio.sleep(3600)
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
    "end of main after a cancelled block": """
        async def main():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout, connect(millrace.Client)[1].producer() as producer:
                    await fill_async(producer)
                    timeout.reschedule(0)
        asyncio.run(main())
        os._exit(0)
    """,
    "Ctrl-C beside an async generator": """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        async def main():
            steps = generate_with_client()
            await anext(steps)
            signal.raise_signal(signal.SIGINT)
            await asyncio.sleep(3600)
        asyncio.run(main())
    """,
    "Ctrl-C while the end of main waits": """
        async def main():
            async for _ in generate_with_client():
                break
            asyncio.get_running_loop().call_later(0.2, signal.default_int_handler, signal.SIGINT, None)
        asyncio.run(main())
    """,
    "retry time at the end of main": """
        async def main():
            await fill_async(millrace.Client(sys.argv[1], retry_time=0.1).basin("any").stream(sys.argv[3]).producer())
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

ABANDONED_TASK_PROGRAM = """
    async def work():
        client, stream = connect(millrace.Client)
        async with client, stream.producer():
            await asyncio.Event().wait()
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)
    loop.create_task(work())
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    gc.collect()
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
    # Python warns of a fork in a process with threads.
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


def test_end_of_the_event_loop_does_not_duplicate_a_batch_in_flight(stream):
    def withhold_response(_context, forward):
        next(forward())
        has_ended.wait()
        return []

    program = """
        async def main():
            async for _ in generate_with_client():
                async with millrace.Client(sys.argv[1]) as client:
                    while not await client.basin(sys.argv[2]).stream(sys.argv[3]).tail():
                        await asyncio.sleep(0.01)
                break
        asyncio.run(main())
    """
    has_ended = threading.Event()
    with ScriptedHttpProxy(stream.target, Append=[withhold_response]) as proxy:
        try:
            result = run(program, proxy.target, stream)
        finally:
            has_ended.set()
    assert (result.stderr, stored_bodies(stream)) == ("", WORDS)


def test_task_that_is_collected_after_its_loop_has_closed_ends_quietly(stream):
    result = run(ABANDONED_TASK_PROGRAM, stream.target, stream)
    assert (result.returncode, result.stderr) == (0, "")


def test_blocking_client_resolves_names_and_runs_handlers_after_the_main_thread_has_ended(basin, stream):
    create_consumer(basin, stream.name, prefix=stream.name)
    with ScriptedHttpProxy(stream.target) as proxy:
        result = run(LATE_THREAD_PROGRAM, proxy.target.replace("127.0.0.1", "localhost"), stream)
    assert result.stdout == "late\n", result.stderr


def test_blocking_client_refuses_to_start_its_thread_under_gevent(stream):
    output = run(GREEN_PROGRAM, stream.target, stream).stdout
    assert output.startswith("no_effect 1 invalid") and "gthread" in output

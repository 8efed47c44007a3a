"""A worker of docs/getting-started/agent.md. It stores a summary of each finished run."""

import contextlib
import os
import signal

import millrace.blocking

client = millrace.blocking.Client()
basin = client.basin("agent-demo")


def handle(batch: millrace.Batch) -> None:
    if any(record.seq_num == 0 for record in batch.records):
        print(f"worker {os.getpid()} follows {batch.stream}", flush=True)
    if any(record.header("status") == "finished" for record in batch.records):
        text = "".join(record.text for record in basin.stream(batch.stream).read())
        summary = basin.stream(batch.stream.replace("runs/", "summaries/", 1))
        summary.ensure(millrace.StreamConfig(delete_on_empty=3600))
        with contextlib.suppress(millrace.ConditionFailed):
            summary.append(f"{len(text.split())} words", match_seq_num=0)
        print(f"worker {os.getpid()} has summarized {batch.stream}", flush=True)


with client:
    consumer = basin.consumer("summarizer")
    consumer.ensure(prefix="runs/")
    signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
    consumer.run(handle, concurrency=4)

"""The worker of docs/guides/failing-records.md. Each record is a job, whose body is the seconds that the job takes."""

import logging
import signal
import sys

import millrace.blocking

logging.basicConfig(stream=sys.stdout, level=logging.INFO, format="%(message)s")
client = millrace.blocking.Client()
basin = client.basin("jobs-basin")
dead_letters = basin.stream("dead-letters")


def work(job: str, batch: millrace.Batch) -> None:
    if job == "busy":
        raise millrace.RetryLater(30 * 60, "the service is busy")
    if batch.cancelled.wait(float(job)):
        raise TimeoutError("the job was cancelled")


def handle(batch: millrace.Batch) -> None:
    if batch.failures >= 3:
        dead_letters.append(*batch.records)
        return
    for record in batch.records:
        work(record.text, batch)
        logging.info("done %s #%d", batch.stream, record.seq_num)


with client:
    consumer = basin.consumer("worker")
    signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
    consumer.run(handle, concurrency=32, batch_records_max=1, job_time_max=600)

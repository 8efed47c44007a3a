"""Runs the test suites of Kafka clients, and prints one result per test. See docs/contributors/testing.md.

By default, it starts Millrace (`MILLRACE_BIN`) and exits with 1 if a test that passes on Apache Kafka fails without a
reason in suite_results/differences.toml.
"""

import argparse
import concurrent.futures
import contextlib
import pathlib
import re
import shutil
import sys
import tempfile
import time

import suite_report
from foreign_suites import FAIL, PASS, SUITES
from harness.kafka.apache_kafka import TOOLS, ApacheKafka, ApacheKafkaCluster
from harness.kafka.kafka_servers import KafkaCluster, KafkaNode

# Most tests wait for timeouts and rebalances.
PARALLEL_JOBS = 8
# The default of both brokers. Some tests expect consumers that start together to join in one rebalance.
REBALANCE_DELAY_MS = 3000
# A test of kafka-python uses a session timeout below the default minimum.
SESSION_TIMEOUT_MS_MIN = 1000


def start_millrace(folder, setup):
    settings = ["--kafka-default-partitions", "4", f"--kafka-auto-create-topics={str(setup.auto_create).lower()}"]
    settings += ["--kafka-initial-rebalance-delay", f"{REBALANCE_DELAY_MS}ms"]
    settings += ["--kafka-session-timeout-min", f"{SESSION_TIMEOUT_MS_MIN}ms"]
    return (KafkaNode if setup.node_count == 1 else KafkaCluster)(folder, arguments=settings)


def start_apache_kafka(folder, setup):
    properties = {
        "num.partitions": 4,
        "group.initial.rebalance.delay.ms": REBALANCE_DELAY_MS,
        "group.min.session.timeout.ms": SESSION_TIMEOUT_MS_MIN,
        "auto.create.topics.enable": str(setup.auto_create).lower(),
        "log.cleaner.backoff.ms": 1000,
        "log.cleaner.dedupe.buffer.size": 16 << 20,
        "log.index.size.max.bytes": 1 << 20,
    }
    if setup.node_count > 1:
        return ApacheKafkaCluster(folder, properties)
    authorizer = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    return ApacheKafka(folder, properties | authorizer)


def run_job(job, bootstrap, logs):
    folder, started = logs / re.sub(r"\W", "_", job.name), time.monotonic()
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    results = job.run(bootstrap, folder)
    for test, result in results.items():
        log = f"  {folder}/output.log" if result == FAIL else ""
        print(f"{result}  {test}  ({time.monotonic() - started:.0f} s){log}", flush=True)
    return results


def run_jobs(jobs, start_broker, folder, logs, parallel):
    """Runs jobs on a new broker for each setup. Returns each job with its results.

    All brokers run at the same time, so that a long job does not hold up those of the other setups.
    """
    with contextlib.ExitStack() as running:
        brokers = {}
        for setup in sorted({job.setup for job in jobs}):
            data = pathlib.Path(running.enter_context(tempfile.TemporaryDirectory(dir=folder)))
            if broker := start_broker(data, setup):
                running.enter_context(broker)
                brokers[setup] = broker
        selected = [job for job in jobs if job.setup in brokers]
        with concurrent.futures.ThreadPoolExecutor(parallel) as pool:
            finished = list(pool.map(lambda job: (job, run_job(job, brokers[job.setup].bootstrap, logs)), selected))
        for number, broker in enumerate(brokers.values(), 1):
            for node in getattr(broker, "nodes", [broker]):
                shutil.copy(node.log_path, logs / f"broker-{number}-{node.log_path.name}")
                assert node.process.poll() is None, f"the broker has exited; see its log in {logs}"
    return finished


def run_suite(name, start_broker, folder, logs, pattern="", parallel=PARALLEL_JOBS):
    """Returns the result of each test. `start_broker` returns a context manager, or None to omit the tests.

    Jobs with an unexpected failure are repeated two at a time, without the topics that the first run left behind.
    """
    jobs = [job for job in SUITES[name].jobs() if re.search(pattern, job.name)]
    on_kafka, is_millrace = suite_report.load("apache-kafka")[name], start_broker is start_millrace

    def is_expected(test):
        return is_millrace and (on_kafka.get(test) != PASS or suite_report.difference(name, test))

    first = run_jobs(jobs, start_broker, folder, logs, parallel)
    results = {test: result for _, each in first for test, result in each.items()}
    failed = [job for job, each in first if any(each[test] == FAIL and not is_expected(test) for test in each)]
    for _, second in run_jobs(failed, start_broker, folder, logs / "repeated", 2):
        results |= {test: result for test, result in second.items() if results.get(test) != PASS}
    return results


class RunningBroker(contextlib.nullcontext):
    def __init__(self, bootstrap):
        super().__init__()
        self.bootstrap, self.nodes = bootstrap, []


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"any of {', '.join(SUITES)} (default: all)")
    broker = parser.add_mutually_exclusive_group()
    broker.add_argument("--apache-kafka", action="store_true", help="start Apache Kafka instead of Millrace")
    broker.add_argument("--bootstrap", help="use this running broker, which must create topics with 4 partitions")
    broker.add_argument("--page", action="store_true", help="only rewrite the page from the recorded results")
    parser.add_argument("-k", default="", metavar="REGEX", help="run only the jobs whose names match")
    parser.add_argument("--jobs", type=int, default=PARALLEL_JOBS, help="number of jobs that run in parallel")
    parser.add_argument("--record", action="store_true", help="update the recorded results and the page")
    arguments = parser.parse_args()
    if arguments.record and arguments.bootstrap:
        parser.error("--record needs a broker that this script starts")
    return arguments


def main():
    arguments, is_successful = parse_arguments(), True
    broker, start = ("apache-kafka", start_apache_kafka) if arguments.apache_kafka else ("millrace", start_millrace)
    if arguments.bootstrap:
        broker, start = "other", lambda _, setup: setup.auto_create and RunningBroker(arguments.bootstrap)
    for name in [] if arguments.page else arguments.suites or SUITES:
        results = run_suite(name, start, None, TOOLS / "logs" / broker / name, arguments.k, arguments.jobs)
        if arguments.record:
            recorded = suite_report.load(broker)
            recorded[name] = recorded[name] | results if arguments.k else results
            suite_report.save(broker, recorded)
            if arguments.apache_kafka and not arguments.k:
                suite_report.save_versions(name)
        is_partial = arguments.k or arguments.bootstrap
        for test in suite_report.unexplained(name, results):
            if test in results or not is_partial:
                print(f"{name}: {test} passes on Apache Kafka, but not here")
                is_successful = False
    if arguments.page or arguments.record:
        suite_report.PAGE.write_text(suite_report.page())
    return 0 if is_successful else 1


if __name__ == "__main__":
    sys.exit(main())

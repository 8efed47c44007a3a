"""Measures the single appends per second of one Node process with the TypeScript client, on a single server.

Each of 200 streams has one append in flight. Records have 64 bytes.
"""

from harness.clients.official_clients import install_typescript_client
from measurements.common import (
    Parser,
    cores,
    median,
    new_folder,
    new_server,
    output,
    prepare_server,
    print_table,
    wait_until_prepared,
)

PROGRAM = """
import assert from "node:assert/strict";
import { Client } from "@millrace/client";

const [endpoints, handles, count] = process.argv.slice(1);
const basin = new Client({ endpoints }).basin(crypto.randomUUID());
await basin.ensure({ createStreamOnAppend: true });
const streams = Array.from({ length: 200 }, (_, number) => basin.stream(`runs/${number}`));
const body = "x".repeat(64);

async function write(kept) {
  for (let seqNum = 0; seqNum < count; seqNum++) {
    const stream = handles === "kept" ? kept : basin.stream(kept.name);
    assert.equal((await stream.append(body)).start, seqNum);
  }
}

const startedAt = performance.now();
await Promise.all(streams.map(write));
console.log((1000 * streams.length * count) / (performance.now() - startedAt));
"""
WORKLOADS = {"kept": "One append for each record, to 200 streams", "new": "The same with a new handle for each append"}


def rows(endpoint, folder, settings):
    for handles, label in WORKLOADS.items():
        command = ["node", "--input-type=module", "-e", PROGRAM, endpoint, handles, settings.scaled(500)]
        yield label, median(float(output(*command, cwd=folder)) for _ in range(settings.repeat))


def main(arguments):
    settings = Parser("typescript-client", __doc__).parse(arguments)
    prepare_server()
    with new_folder(settings.dir) as folder, new_server(settings.dir, *cores(1)) as server:
        install_typescript_client(folder)
        wait_until_prepared(server)
        print_table(["Workload", "Records per second"], rows(server.target, folder, settings))

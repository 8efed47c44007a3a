// Appends each line of standard input to a stream. Each is stored once, even if a node fails meanwhile.
//
//     npx tsx writer.mts BASIN STREAM
//
// S2_ACCOUNT_ENDPOINT has the URL of a node, or those of several with commas. S2_ACCESS_TOKEN has the access token.

import { randomBytes } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

interface Position {
  seq_num: number;
}

const [basin, stream] = process.argv.slice(2);
const endpoints = (process.env.S2_ACCOUNT_ENDPOINT ?? "http://127.0.0.1:8080").split(",");
const headers = {
  authorization: `Bearer ${process.env.S2_ACCESS_TOKEN ?? "any"}`,
  "content-type": "application/json",
  "s2-basin": basin,
};

/** Sends the same request to one node after another, until it succeeds or a minute has passed. */
async function post<T>(action: string, value: object): Promise<T> {
  const path = `/v1/streams/${encodeURIComponent(stream)}/${action}`;
  const deadline = Date.now() + 60_000;
  for (;;) {
    const request = { method: "POST", headers, body: JSON.stringify(value), signal: AbortSignal.timeout(5000) };
    const { status, text } = await fetch(endpoints[0] + path, request)
      .then(async (response) => ({ status: response.status, text: await response.text() }))
      .catch((error) => ({ status: 503, text: String(error) }));
    if (status === 200) return JSON.parse(text);
    if (status < 500 && status !== 408 && status !== 429) throw new Error(text);
    if (Date.now() > deadline) throw new Error(`${text}; the last line may or may not be stored`);
    console.error(`retrying: ${text}`);
    endpoints.push(endpoints.shift()!);
    await sleep(100);
  }
}

const locate = () => post<{ stream_id: string; tail: Position }>("locate", {});
const { stream_id, tail } = await locate();
// Never store or reuse this ID. JSON carries 64-bit IDs as strings.
const id = String(randomBytes(8).readBigUInt64BE() | 1n);
const writer = { id, batch_num: 0, known_tail: tail.seq_num };
let seenAt = Date.now();

for await (const body of createInterface({ input: process.stdin })) {
  // The stream may have forgotten this writer, and then needs a recent tail.
  if (Date.now() - seenAt > 600_000) writer.known_tail = (await locate()).tail.seq_num;
  const ack = await post<{ start: Position; tail: Position }>("records", { records: [{ body }], stream_id, writer });
  writer.batch_num += 1;
  writer.known_tail = ack.tail.seq_num;
  seenAt = Date.now();
  console.log(String(ack.start.seq_num));
}

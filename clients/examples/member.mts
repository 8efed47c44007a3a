// Prints a share of the records of a consumer. Start as many copies as you need.
//
//     npx tsx member.mts BASIN CONSUMER
//
// S2_ACCOUNT_ENDPOINT has the URL of a node, or those of several with commas. S2_ACCESS_TOKEN has the access token.

import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

const [basin, consumer] = process.argv.slice(2);
const endpoints = (process.env.S2_ACCOUNT_ENDPOINT ?? "http://127.0.0.1:8080").split(",");
const headers = {
  authorization: `Bearer ${process.env.S2_ACCESS_TOKEN ?? "any"}`,
  "content-type": "application/json",
  "s2-basin": basin,
};
let memberId: string | undefined;
/** The cursor of the last processed event of each stream ID, until it is committed. */
const cursors = new Map<string, string>();
let isStopping = false;

/** Put your work here. Records can arrive again, so detect duplicates by `streamId` and `seq_num`. */
async function processRecord(stream: string, streamId: string, record: { seq_num: number; body?: string }) {
  console.log(`${stream} ${record.seq_num} ${record.body ?? ""}`);
}

/** Commits the cursors. Even without any, this shows the server that the member is alive. */
async function commit() {
  const url = `${endpoints[0]}/v1/consumers/${encodeURIComponent(consumer)}/commit`;
  const pending = [...cursors];
  do {
    const batch = pending.splice(0, 1000);
    const body = JSON.stringify({ member_id: memberId, cursors: batch.map(([, cursor]) => cursor) });
    try {
      const response = await fetch(url, { method: "POST", headers, body, signal: AbortSignal.timeout(5000) });
      const text = await response.text();
      // 422 means that the cursors will never be accepted, for example after a restore.
      if (!response.ok && response.status !== 422) throw new Error(text);
      for (const [id, cursor] of batch) if (cursors.get(id) === cursor) cursors.delete(id);
    } catch (error) {
      console.error(`cannot commit: ${error}`);
    }
  } while (pending.length > 0);
}

/** Other members would process uncommitted records again. */
async function waitForCommit() {
  for (const deadline = Date.now() + 5000; cursors.size > 0 && Date.now() < deadline; ) await sleep(100);
}

/** Yields the data of the server-sent events of one session, until it ends or is silent for five seconds. */
async function* session() {
  const query = new URLSearchParams({ consumer, member_name: `${hostname()}:${process.pid}` });
  if (memberId) query.set("member_id", memberId);
  const connection = new AbortController();
  const inTime = <T,>(step: Promise<T>) => {
    const timer = setTimeout(() => connection.abort(), 5000);
    return step.finally(() => clearTimeout(timer));
  };
  try {
    const url = `${endpoints[0]}/v1/subscription?${query}`;
    const response = await inTime(fetch(url, { headers, signal: connection.signal }));
    if (response.status >= 500 || response.status === 429) throw new Error(await inTime(response.text()));
    if (!response.ok) {
      console.error(await inTime(response.text()));
      process.exit(1);
    }
    const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; (chunk = (await inTime(reader.read())).value); ) {
      const lines = (rest + chunk).split("\n");
      rest = lines.pop()!;
      yield* lines.filter((line) => line.startsWith("data: ")).map((line) => JSON.parse(line.slice(6)));
    }
  } catch (error) {
    console.error(`reconnecting: ${error}`);
  } finally {
    connection.abort();
  }
}

for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => (isStopping = true));
setInterval(commit, 1000).unref();

while (!isStopping) {
  for await (const event of session()) {
    if (isStopping) {
      await waitForCommit();
      break;
    }
    memberId = event.member_id ?? memberId;
    if ("code" in event || "start_seq_num" in event) console.error("an error or trimmed records:", event);
    for (const record of event.records ?? []) await processRecord(event.stream, event.stream_id, record);
    if (event.cursor) cursors.set(event.stream_id, event.cursor);
  }
  endpoints.push(endpoints.shift()!);
  await sleep(100);
}
await waitForCommit();

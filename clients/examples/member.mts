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
/** The progress of the current session. The server sends only about two seconds of work beyond it. */
let report = { session_id: 0, finished: 0 };
/** What is not committed yet: the last cursor and the failure of each stream, by the commit's field and stream ID. */
const pending = new Map<string, string | { cursor: string; reason: string }>();
/** The IDs of the streams whose events are dropped until the failed records return. */
const failed = new Set<string>();
let isStopping = false;

/**
 * Put your work here. Records can arrive again, so detect duplicates by `streamId` and `seq_num`.
 *
 * After an exception, or after five minutes, the server retries this stream later. The other streams continue.
 */
async function processRecord(stream: string, streamId: string, record: { seq_num: number; body?: string }) {
  console.log(`${stream} ${record.seq_num} ${record.body ?? ""}`);
}

/** Sends a commit with the report, which also shows that the member is alive. Returns false if it needs a retry. */
async function post(fields: object) {
  const url = `${endpoints[0]}/v1/consumers/${encodeURIComponent(consumer)}/commit`;
  const body = JSON.stringify({ member_id: memberId, report, ...fields });
  try {
    const response = await fetch(url, { method: "POST", headers, body, signal: AbortSignal.timeout(5000) });
    const text = await response.text();
    if (!response.ok) console.error(`commit: ${text}`);
    // After 409, the cursors are stored, but the session has ended. After 422, they will never be accepted.
    return response.ok || response.status === 409 || response.status === 422;
  } catch (error) {
    console.error(`commit: ${error}`);
    return false;
  }
}

/** Sends the pending cursors and failures. Returns false if some remain. */
async function commit(isLast = false) {
  const items = [...pending];
  do {
    const batch = items.splice(0, 1000);
    const values = (field: string) => batch.filter(([key]) => key.startsWith(field)).map(([, value]) => value);
    const leave = isLast && items.length === 0;
    if (!(await post({ cursors: values("cursors"), failures: values("failures"), leave }))) return false;
    for (const [key, value] of batch) if (pending.get(key) === value) pending.delete(key);
  } while (items.length > 0);
  return true;
}

/** Without a last commit, the server would count the unprocessed events as failed. */
async function leave() {
  const deadline = Date.now() + 5000;
  while (memberId && !(await commit(true)) && Date.now() < deadline) await sleep(100);
  memberId = undefined;
}

/** Processes, fails or drops an event. Returns true if the server needs the outcome at once. */
async function handle(event: any) {
  const { stream, stream_id: streamId, cursor, delivery } = event;
  if (delivery.at_position) {
    failed.delete(streamId);
    pending.delete(`failures ${streamId}`);
  }
  if (failed.has(streamId)) return false;
  try {
    for (const record of event.records ?? []) await processRecord(stream, streamId, record);
    pending.set(`cursors ${streamId}`, cursor);
    return delivery.commit_now === true;
  } catch (error) {
    console.error(`cannot process ${stream}: ${error}`);
    failed.add(streamId);
    // The server rejects half of a surrogate pair, so the text is cut between characters.
    pending.set(`failures ${streamId}`, { cursor, reason: [...String(error)].slice(0, 256).join("") });
    return true;
  }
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
setInterval(() => memberId && commit(), 1000).unref();

while (!isStopping) {
  let reported = 0;
  for await (const event of session()) {
    if (isStopping) {
      await leave();
      break;
    }
    if (event.member_id) {
      memberId = event.member_id;
      report = { session_id: event.session_id, finished: 0 };
    }
    if ("code" in event || "start_seq_num" in event) console.error("an error or trimmed records:", event);
    if (!event.delivery) continue;
    const isUrgent = await handle(event);
    report.finished += event.delivery.weight;
    if (isUrgent) {
      await commit();
    } else if (report.finished - reported >= event.delivery.report_after) {
      reported = report.finished;
      await post({});
    }
  }
  endpoints.push(endpoints.shift()!);
  await sleep(100);
}
await leave();

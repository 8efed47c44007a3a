// Connects the client to standard input and output, for the fault tests that all of Millrace's clients share.

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";
import { Client, MillraceError, RetryLater, SignedOut } from "@millrace/client";

/** A record that controls the handler. docs/contributors/client-rules.md lists them. */
const COMMAND = /^(fail|retry|panic|crash|sleep|gate):(\d+)(?::(\d+))?$/;
const TEXT_FLAGS = ["endpoints", "basin", "stream", "consumer", "token", "token-file", "ca", "key", "name", "gate"];
const NUMBER_FLAGS = [
  "streams",
  "retry-secs",
  "silence-ms",
  "concurrency",
  "record-ms",
  "job-secs",
  "commit-timeout-secs",
  "batch-records-max",
];

const options = Object.fromEntries([...TEXT_FLAGS, ...NUMBER_FLAGS].map((name) => [name, { type: "string" }]));
// It is ignored, because this client never routes.
options["no-routing"] = { type: "boolean" };
options["log-attempts"] = { type: "boolean" };
const { values: flags, positionals } = parseArgs({ options, allowPositionals: true });
const number = (name, factor = 1) => flags[name] && Number(flags[name]) * factor;
const print = (...words) => console.log(words.join(" "));
const inputLines = () => createInterface({ input: process.stdin });
const callIds = new AsyncLocalStorage();

const client = new Client({
  endpoints: flags.endpoints,
  token: flags["token-file"] ? readToken : flags.token,
  tls: flags.ca && { ca: readFileSync(flags.ca, "utf8") },
  retryTimeMs: number("retry-secs", 1000),
  silenceTimeMs: number("silence-ms"),
  logger: { warn: (message) => console.error("WARN", message), info: (message) => console.error("INFO", message) },
  onAttempt: flags["log-attempts"] && logAttempt,
});
const basin = client.basin(flags.basin);
const key = { encryptionKey: flags.key };

function logAttempt({ operation, basin, stream, node, error, startMs, durationMs, queueTimeMs }) {
  const result = error ? `${error.outcome}/${error.code}` : "ok";
  const times = [startMs, durationMs, queueTimeMs].map((timeMs) => Math.floor(1000 * timeMs));
  console.error(["attempt", callIds.getStore(), operation, basin, stream, node, result, ...times].join(","));
}

function readToken() {
  const token = readFileSync(flags["token-file"], "utf8");
  if (token === "signed out") throw new SignedOut();
  return token;
}

/** Returns a signal that is aborted when the input ends or SIGTERM arrives. */
function stopSignal() {
  const stop = new AbortController();
  process.stdin.resume().on("end", () => stop.abort());
  process.on("SIGTERM", () => stop.abort());
  return stop.signal;
}

/** With `--streams`, each line goes to STREAM-0, STREAM-1 and so on, and its `ack` has a sequence number for each. */
async function produce() {
  const names = Array.from({ length: number("streams") }, (_, index) => `${flags.stream}-${index}`);
  const producers = (names.length > 0 ? names : [flags.stream]).map((name) => basin.stream(name, key).producer());
  const lines = inputLines();
  let printed = Promise.resolve();
  try {
    for await (const line of lines) {
      const tickets = await Promise.all(producers.map((producer) => producer.send(line)));
      printed = printed.then(async () =>
        print("ack", ...(await Promise.all(tickets.map((each) => each.seqNum()))), line),
      );
      printed.catch(() => lines.close());
    }
  } finally {
    await printed;
  }
}

/** Sends all lines, and closes only the client. */
async function abandon() {
  const producer = basin.stream(flags.stream).producer();
  for (const line of readFileSync(0, "utf8").trimEnd().split("\n")) await producer.send(line);
  await client.close();
}

async function append() {
  const stream = basin.stream(flags.stream, key);
  for await (const line of inputLines()) print("ack", (await stream.append(line)).start, line);
}

const describeAck = ({ end, isRepeat }) => (isRepeat ? `${end - 1} repeat` : end - 1);

/** Starts a concurrent call for each command. docs/contributors/client-rules.md lists the commands. */
async function calls() {
  const handles = new Map();
  const stops = new Map();
  const errors = new Map();
  const verbs = {
    async append(id, name, body, ...words) {
      const {
        handle,
        key,
        match,
        once: idempotencyKey,
        epoch,
        basin: basinName = flags.basin,
      } = Object.fromEntries(words.map((word) => word.split(/=(.*)/)));
      const address = `${basinName} ${name} ${key}`;
      const stream = (!handle && handles.get(address)) || client.basin(basinName).stream(name, { encryptionKey: key });
      if (!handle) handles.set(address, stream);
      stops.set(id, new AbortController());
      const conditions = { matchSeqNum: match && Number(match), epoch: epoch && Number(epoch) };
      const { signal } = stops.get(id);
      return describeAck(await stream.append(body, { ...conditions, idempotencyKey, signal }));
    },
    async produce(_, name, bodies, option = "epoch=0") {
      const producer = basin.stream(name).producer({ epoch: Number(option.replace("epoch=", "")) });
      const tickets = await Promise.all(bodies.split(",").map((body) => producer.send(body)));
      await producer.close();
      return tickets.at(-1).seqNum();
    },
    async retry(id) {
      if (!errors.get(id)?.retry) throw new MillraceError("no_retry", "the error offers no retry");
      return describeAck(await errors.get(id).retry());
    },
  };
  async function start(verb, id, ...words) {
    if (verb === "cancel") return stops.get(id).abort();
    try {
      print("ack", id, await callIds.run(id, verbs[verb], id, ...words));
    } catch (error) {
      if (!(error instanceof MillraceError)) throw error;
      errors.set(id, error);
      console.error(error.message);
      if (error.code === "aborted") print("cancelled", id);
      else print("failed", id, error.outcome, error.code, ...(error.epoch ? [error.epoch] : []));
    }
  }
  for await (const line of inputLines()) {
    for (const command of line.split(";")) void start(...command.trim().split(" "));
  }
}

const EVERY_SETTING = {
  storageClass: "native",
  retentionMs: 4_000_000,
  retentionBytes: 1 << 30,
  timestamping: "arrival",
  uncappedTimestamps: true,
  deleteOnEmptyMs: 5_000_000,
  compaction: {
    keyHeader: "id",
    minLagMs: 1500,
    maxLagMs: 7000,
    tombstoneRetentionMs: 8000,
    minDirtyRatio: 0.25,
    minDirtyBytes: 4096,
    minDirtyAgeMs: 9000,
  },
};

async function collect(items) {
  const collected = [];
  for await (const item of items) collected.push(item);
  return collected;
}

/** Runs one command for each line. docs/contributors/client-rules.md lists the commands. */
async function manage() {
  const names = async (listing) => (await collect(listing)).map(({ name }) => name);
  const leases = [];
  const queries = {
    async acquire(name, holder, durationMs, waitMs) {
      const times = { durationMs: Number(durationMs), waitMs: Number(waitMs) };
      const lease = await basin.stream(name).acquireLease({ holder, ...times });
      leases.push(lease);
      return [lease.generation, lease.token];
    },
    basins: (prefix) => names(client.basins({ prefix })),
    streams: (prefix) => names(basin.streams({ prefix })),
    consumers: (prefix) => names(basin.consumers({ prefix })),
    async describe(name) {
      const { firstSeqNum, tail, storageClass, createdAt } = await basin.stream(name).describe();
      return [firstSeqNum, tail, storageClass, createdAt.getTime()];
    },
    async read(name, seqNum, gaps) {
      const records = basin.stream(name).read({ seqNum: Number(seqNum), acceptGaps: Boolean(gaps) });
      return (await collect(records)).map((record) => record.seqNum);
    },
    async "describe-consumer"(name) {
      const { prefix, lag } = await basin.consumer(name).describe();
      return [prefix, lag.streamsBehind, lag.recordsBehind];
    },
    async seek(name, target, stream, position) {
      const [kind, value] = target.split("=");
      const place = value ? { [kind === "seq_num" ? "seqNum" : kind]: Number(value) } : { to: kind };
      return [await basin.consumer(name).seek({ ...place, stream, ifPosition: position && Number(position) })];
    },
    async issue(id, prefix, timeMs) {
      const scope = { ops: ["append", "read"], basins: { exact: basin.name }, streams: { prefix } };
      return [await client.issueToken(id, scope, { expiresAt: new Date(Number(timeMs)), autoPrefixStreams: true })];
    },
  };
  const basinConfig = {
    defaultStreamConfig: { retentionMs: 4_000_000 },
    streamCipher: "aegis-256",
    allowMultipleKeys: true,
    createStreamOnAppend: true,
  };
  const changes = {
    release: () => leases.at(-1).release(),
    "await-loss": () => aborted(leases.at(-1).signal),
    "clear-epoch": (name, epoch) => basin.stream(name).clearEpoch(Number(epoch)),
    revoke: (id) => client.revokeToken(id),
    "revoke-alone": (id) => client.revokeToken(id, { keepIssued: true }),
    "ensure-basin": (name, plain) => client.basin(name).ensure(plain ? {} : basinConfig),
    "require-basin": (name, storageClass) => client.basin(name).ensure({ defaultStreamConfig: { storageClass } }),
    "delete-basin": (name) => client.basin(name).delete(),
    ensure: async (name, model) => basin.stream(name).ensure(model && (await basin.stream(model).config())),
    require: (name, storageClass) =>
      basin.stream(name).ensure({ storageClass, retentionMs: Infinity, retentionBytes: Infinity }),
    configure: (name) => basin.stream(name).configure(EVERY_SETTING),
    reset: (name) =>
      basin
        .stream(name)
        .configure({ retentionMs: Infinity, retentionBytes: null, timestamping: null, compaction: null }),
    trim: (name, seqNum) => basin.stream(name).trim(Number(seqNum)),
    copy: async (from, to) => basin.stream(to).append(await collect(basin.stream(from).read())),
    delete: (name) => basin.stream(name).delete(),
    "ensure-consumer": (name, prefix) => basin.consumer(name).ensure({ prefix }),
    "delete-consumer": (name) => basin.consumer(name).delete(),
  };
  for await (const line of inputLines()) {
    const [verb, ...words] = line.split(" ");
    try {
      const result = await (queries[verb] ?? changes[verb])(...words);
      print("ok", ...(verb in queries ? result : []));
    } catch (error) {
      if (!(error instanceof MillraceError)) throw error;
      console.error(error.message);
      print("failed", error.outcome, error.code);
    }
  }
  // Renewals would keep the process running.
  if (leases.length > 0) await client.close();
}

async function aborted(signal) {
  if (!signal.aborted) await once(signal, "abort");
}

async function lease() {
  await using held = await basin.stream(flags.stream).acquireLease({ holder: "scenario", durationMs: 3000 });
  print("token", held.token);
  await Promise.race([aborted(held.signal), aborted(stopSignal())]);
  if (held.signal.aborted) print("lost");
}

async function read() {
  for await (const record of basin.stream(flags.stream, key).read({ follow: true, signal: stopSignal() })) {
    print("record", flags.stream, record.seqNum, record.text);
  }
}

function printBatch({ stream, records, attempt }) {
  const commands = records.map((record) => COMMAND.exec(record.text));
  if (commands.some((each) => each?.[1] === "fail" && attempt <= Number(each[2]))) throw new Error("scripted failure");
  for (const record of records) print("record", stream, record.seqNum, record.text);
}

async function subscribe() {
  if (flags.consumer) return run(printBatch);
  const events = await basin.subscribe({ ...key, signal: stopSignal() });
  print("ready");
  for await (const event of events) {
    if (event.type === "error") throw event.error;
    if (event.type === "batch") printBatch(event);
  }
}

async function waitForGate(intervalMs, signal) {
  while (!existsSync(flags.gate)) await sleep(intervalMs, undefined, { signal });
}

async function obey([, word, amount, delayMs], attempt, signal) {
  if (word === "sleep") return sleep(Number(amount), undefined, { signal });
  if (word === "gate") return waitForGate(Number(amount), signal);
  if (attempt > Number(amount)) return;
  if (word === "crash") process.exit(3);
  if (word === "retry") throw new RetryLater(Number(delayMs), "scripted failure");
  throw word === "panic" ? "scripted panic" : new Error("scripted failure");
}

async function handle({ stream, records, attempt, retryCause = "none", failures, missed }, signal) {
  if (missed) print("missed", stream, missed, records.length);
  if (missed && stream === "fail") throw new Error("scripted failure");
  for (const { seqNum, text } of records) {
    const command = COMMAND.exec(text);
    if (command) print("start", stream, seqNum, attempt, Date.now(), retryCause, records.length, failures, text);
    if (number("record-ms")) await sleep(number("record-ms"), undefined, { signal });
    if (command) await obey(command, attempt, signal);
    print("record", stream, seqNum, attempt, Date.now(), text);
  }
}

async function run(handler = handle) {
  const signal = stopSignal();
  print("ready");
  await basin.consumer(flags.consumer, key).run(handler, {
    signal,
    concurrency: number("concurrency"),
    jobTimeMaxMs: number("job-secs", 1000),
    batchRecordsMax: number("batch-records-max"),
    memberName: flags.name,
    commitTimeoutMs: number("commit-timeout-secs", 1000),
  });
}

// The process exits by itself, which shows that the client has left no timer or request behind.
try {
  await { produce, abandon, append, calls, read, subscribe, run, manage, lease }[positionals[0]]();
} catch (error) {
  if (!(error instanceof MillraceError)) throw error;
  if (error.code !== "aborted") {
    print("error", error.outcome, error.code, error.message);
    process.exitCode = 1;
  }
} finally {
  process.stdin.destroy();
}

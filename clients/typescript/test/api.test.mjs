// What the suite of all four clients cannot reach. tests/clients/test_typescript.py runs this against a server.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import http from "node:http";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, ConditionFailed, SignedOut } from "@millrace/client";

const target = process.env.S2_ACCOUNT_ENDPOINT;
const logger = { warn() {}, info() {} };
// A busy machine must not cause repeats.
const connect = (options) => new Client({ silenceTimeMs: 30_000, logger, ...options });
const isAppend = (body) => body.includes('"append":');
const writerOf = ({ body }) => JSON.parse(body).entries[0].append.writer;
const refuse = (response, status, body) => response.writeHead(status).end(JSON.stringify(body));

async function newBasin(client = connect(), config = {}) {
  const basin = client.basin(crypto.randomUUID());
  await basin.ensure({ createStreamOnAppend: true, ...config });
  return basin;
}

async function texts(stream, options) {
  const found = [];
  for await (const record of stream.read(options)) found.push(record.text);
  return found;
}

async function until(condition) {
  while (!(await condition())) await sleep(10);
}

function raw(basin, method, path) {
  return fetch(`${target}/v1${path}`, { method, headers: { "s2-basin": basin.name } });
}

/** Starts a proxy that holds the selected requests, and returns a client of it. `held(n)` waits for request `n`. */
async function proxied(t, isHeld, options) {
  const requests = [];
  const server = http.createServer(async (request, response) => {
    const body = await text(request);
    const forward = () => {
      const upstream = http.request(target + request.url, { method: request.method, headers: request.headers });
      upstream.on("response", (reply) => reply.pipe(response.writeHead(reply.statusCode, reply.headers)));
      upstream.on("error", () => response.destroy()).end(body);
      response.on("close", () => upstream.destroy());
    };
    if (isHeld(body)) requests.push({ body, response, forward });
    else forward();
  });
  // On a busy machine, the proxy would close an idle connection just as the client uses it.
  server.keepAliveTimeout = 0;
  await once(server.listen(0, "127.0.0.1"), "listening");
  const client = connect({ endpoints: `http://127.0.0.1:${server.address().port}`, ...options });
  t.after(() => {
    client.close({ signal: AbortSignal.abort() });
    server.close().closeAllConnections();
  });
  const held = (index) => until(() => requests[index]).then(() => requests[index]);
  return { client, basin: await newBasin(client), requests, held };
}

test("records keep their bytes, headers and timestamps", async () => {
  const stream = (await newBasin()).stream("a/b ?#%2e+é");
  const bytes = Uint8Array.from({ length: 256 }, (_, index) => index).subarray(1);
  const headers = new Map([["näme", "välue"]]).set(bytes, bytes);
  const ack = await stream.append([{ body: bytes, headers, timestamp: 5 }, "\ufeff😀", ""]);
  assert.deepEqual(ack, { start: 0, end: 3, isRepeat: false });
  for await (const record of stream.read()) {
    assert.deepEqual([record.body, ...record.headers[1]], [bytes, bytes, bytes]);
    assert.deepEqual([record.timestamp, record.header("näme")], [5, "välue"]);
    break;
  }
  assert.deepEqual(await texts(stream, { timestamp: 6 }), ["\ufeff😀", ""]);
});

test("arguments in the style of the Python client are refused, not ignored", async () => {
  for (const endpoints of [target, [target]]) assert.throws(() => new Client(endpoints), { code: "invalid" });
  const stream = (await newBasin()).stream("s");
  for (const second of ["b", new Uint8Array(1), { body: "b" }]) {
    await assert.rejects(stream.append("a", second), { code: "invalid" });
  }
});

test("each call refuses an unknown option, and stores nothing", async () => {
  const basin = await newBasin();
  const stream = basin.stream("s");
  await stream.ensure();
  const message = 'unknown option "match_seq_num"; did you mean "matchSeqNum"?';
  await assert.rejects(stream.append("x", { match_seq_num: 7 }), { code: "invalid", message });
  const unknown = { unknown: undefined };
  const client = connect();
  for (const call of [
    () => connect(unknown),
    () => connect({ endpoints: "https://localhost", tls: unknown }),
    () => client.close(unknown),
    () => basin.ensure({}, unknown),
    () => basin.stream("s", unknown),
    () => basin.subscribe(unknown),
    () => basin.consumer("c", unknown),
    () => basin.consumer("c").ensure(unknown),
    () => basin.consumer("c").ensure({}, unknown),
    () => basin.consumer("c").run(() => {}, unknown),
    () => stream.ensure({}, unknown),
    () => stream.tail(unknown),
    () => stream.append({ body: "x", ...unknown }),
    () => stream.fence("token", unknown),
    () => stream.read(unknown),
    () => stream.producer(unknown),
    () => stream.producer().send("x", unknown),
    () => stream.producer().flush(unknown),
    () => stream.producer().close(unknown),
  ]) {
    await assert.rejects(async () => call(), { code: "invalid", message: /^unknown .* "unknown"; the / }, String(call));
  }
  await assert.rejects(stream.tail(AbortSignal.abort()), { code: "invalid" });
  assert.equal(await stream.tail(), 0);
  await stream.append("x");
  for await (const record of stream.read()) if (record.seqNum === 0) await stream.append(record);
});

test("a closing client refuses records, and a signal ends its wait for the earlier ones", async (t) => {
  const warnings = [];
  const logger = { warn: (message) => warnings.push(message), info() {} };
  const { client, basin, held } = await proxied(t, isAppend, { logger });
  const producer = basin.stream("s").producer();
  await producer.send("a");
  await held(0);
  await producer.send("b");
  const stop = new AbortController();
  const closed = client.close(stop);
  await assert.rejects(producer.send("late"), { code: "closed", outcome: "no_effect" });
  stop.abort();
  await assert.rejects(closed, { code: "aborted", outcome: "unknown" });
  await assert.rejects(producer.flush(), { code: "closed" });
  assert.match(warnings.join(), /with 2 unacknowledged records for stream "s"/);
});

test("a client works again when its user has signed in again", async () => {
  let current;
  const token = () => current ?? Promise.reject(new SignedOut());
  const basin = await newBasin();
  const stream = connect({ token }).basin(basin.name).stream("s");
  await assert.rejects(stream.append("a"), SignedOut);
  current = "any";
  await stream.append("b");
});

test("a read ends at the tail, and fails beyond it", async () => {
  const stream = (await newBasin()).stream("s");
  await assert.rejects(texts(stream), { code: "stream_not_found" });
  await stream.ensure();
  assert.deepEqual(await texts(stream), []);
  await stream.append(["a", "b"]);
  assert.deepEqual(await texts(stream, { tailOffset: 1 }), ["b"]);
  assert.deepEqual(await texts(stream, { seqNum: await stream.tail() }), []);
  assert.deepEqual(await texts(stream, { timestamp: 2 * Date.now() }), []);
  await assert.rejects(texts(stream, { seqNum: 3 }), { code: "unwritten" });
});

test("ensure leaves what exists unchanged", async () => {
  const basin = await newBasin();
  await basin.ensure({ createStreamOnAppend: false });
  for (const age of [1000, 1]) await basin.stream("s").ensure({ retentionMs: 1000 * age });
  for (const config of [{ prefix: "first", start: "now" }, { prefix: "first" }, {}]) {
    await basin.consumer("c").ensure(config);
  }
  await basin.stream("new").append("creates its stream");
  assert.equal((await (await raw(basin, "GET", "/streams/s")).json()).retention_policy.age, 1000);
  assert.match(await (await raw(basin, "GET", "/consumers/c")).text(), /"first"/);
});

test("the field names of the HTTP API are rejected, and nothing is created", async () => {
  const client = connect();
  const absent = client.basin(crypto.randomUUID());
  const basin = await newBasin(client);
  const stream = basin.stream("s");
  for (const [call, message] of [
    [() => absent.ensure({ create_stream_on_append: true }), /did you mean "createStreamOnAppend"/],
    [() => absent.ensure({ create_stream_on_read: true }), /did you mean "createStreamOnRead"/],
    [() => absent.ensure({ stream_cipher: "aegis-256" }), /did you mean "streamCipher"/],
    [() => absent.ensure({ default_stream_config: {} }), /did you mean "defaultStreamConfig"/],
    [() => absent.ensure({ defaultStreamConfig: { retention_policy: { infinite: {} } } }), /retentionMs/],
    [() => stream.ensure({ retention_policy: { infinite: {} } }), /retentionMs/],
    [() => stream.ensure({ retention_bytes: 1 << 30 }), /did you mean "retentionBytes"/],
    [() => stream.ensure({ storage_class: "native" }), /did you mean "storageClass"/],
    [() => stream.ensure({ delete_on_empty: { min_age_secs: 0 } }), /did you mean "deleteOnEmptyMs"/],
    [() => stream.ensure({ timestamping: { mode: "arrival" } }), /timestamping must be a string/],
    [() => stream.ensure({ compaction: { key_header: "id" } }), /did you mean "keyHeader"/],
    [() => stream.configure({ timestamping: { uncapped: true } }), /timestamping must be a string/],
  ]) {
    await assert.rejects(call, { code: "invalid", outcome: "no_effect", message }, String(call));
  }
  await assert.rejects(stream.config(), { code: "stream_not_found" });
  await assert.rejects(absent.stream("s").config(), { code: "basin_not_found" });
});

test("a mistake never widens a listing, a seek or a token, or resets a setting", async () => {
  const client = connect();
  const basin = await newBasin(client);
  const stream = basin.stream("s");
  await stream.ensure();
  await basin.consumer("c").ensure();
  for (const call of [
    () => basin.streams("users/").next(),
    () => basin.streams({ prefx: "users/" }).next(),
    () => basin.consumer("c").seek({ to: "now", streamName: "s" }),
    () => basin.consumer("c").seek({ to: "now", stream: "s", ifPosition: NaN }),
    () => client.issueToken("t", { ops: ["read"] }, { expires_at: new Date() }),
    () => client.issueToken("t", { ops: ["read"] }, { expiresAt: new Date(NaN) }),
    () => client.issueToken("t", { ops: ["read"], consumer: { exact: "c" } }),
    () => stream.configure({ retentionBytes: NaN }),
    () => stream.configure({ compaction: false }),
    () => stream.configure({ retention: null }),
    () => stream.configure({ compaction: { maxLag: null } }),
    () => stream.ensure({ retention: null }),
    () => basin.ensure({ cipher: null }),
    () => basin.ensure({ defaultStreamConfig: { retention: null } }),
    () => stream.trim(),
    () => stream.trim(0, { match_seq_num: 0 }),
    () => stream.delete({ matchSeqNum: 1 }),
  ]) {
    await assert.rejects(call, { code: "invalid", outcome: "no_effect" }, String(call));
  }
});

test("a failed condition has the stream's value, and later appends work", async () => {
  const stream = (await newBasin()).stream("s");
  await stream.fence("new");
  await assert.rejects(stream.append("x", { matchSeqNum: 0 }), { name: "ConditionFailed", seqNum: 1 });
  await assert.rejects(stream.append("x", { fencingToken: "" }), { outcome: "no_effect", fencingToken: "new" });
  await stream.append("a", { matchSeqNum: 1, fencingToken: "new" });
  assert.deepEqual(await texts(stream), ["a"]);
  assert.deepEqual(await texts(stream, { includeCommands: true }), ["new", "a"]);
});

test("invalid arguments are refused", async () => {
  const basin = await newBasin();
  const stream = basin.stream("s");
  for (const call of [
    () => connect({ endpoints: "localhost:8080" }),
    () => connect({ tls: { ca: "-----BEGIN" } }),
    () => connect({ endpoints: "https://localhost", tls: { ca: "ca.crt" } }),
    () => basin.stream(".."),
    () => basin.stream("s", { encryptionKey: "" }),
    () => basin.consumer("c").run(() => {}, { concurrency: 0 }),
    () => basin.consumer("c").run(() => {}, { name: "worker" }),
    () => stream.append({ text: "not a body" }),
    () => stream.append("x", { matchSeqNum: NaN }),
    () => stream.read({ seqNum: 0, tailOffset: 0 }),
  ]) {
    await assert.rejects(async () => call(), { name: "MillraceError", code: "invalid" }, String(call));
  }
});

test("a key encrypts, and is refused without a cipher", async () => {
  const key = (byte) => ({ encryptionKey: new Uint8Array(32).fill(byte) });
  const basin = await newBasin(connect(), { streamCipher: "aegis-256" });
  await basin.stream("s", key(1)).append("secret");
  assert.deepEqual(await texts(basin.stream("s", key(1))), ["secret"]);
  await assert.rejects(texts(basin.stream("s", key(2))), { code: "decryption_failed" });
  await assert.rejects((await newBasin()).stream("s", key(1)).append("secret"), { code: "bad_header" });
});

test("an aborted append stays ahead of later ones, and one that has not started is dropped", async (t) => {
  const { basin, held } = await proxied(t, isAppend);
  const stream = basin.stream("s");
  const stop = new AbortController();
  const started = assert.rejects(stream.append("a", stop), { code: "aborted", outcome: "unknown", cause: "why" });
  const waiting = assert.rejects(stream.append("b", stop), { code: "aborted", outcome: "no_effect" });
  await held(0);
  stop.abort("why");
  await Promise.all([started, waiting]);
  const later = stream.append("c");
  for (const index of [0, 1]) (await held(index)).forward();
  await later;
  assert.deepEqual(await texts(stream), ["a", "c"]);
});

test("an append names the time for which its attempt stays open", async (t) => {
  for (const [retryTimeMs, expected] of [
    [0, 33_000],
    [10_000.5, 40_001],
    [Infinity, 2 ** 32 - 1],
  ]) {
    const { basin, held } = await proxied(t, isAppend, { retryTimeMs });
    const append = basin.stream("s").append("a");
    const { body, forward } = await held(0);
    forward();
    await append;
    assert.equal(JSON.parse(body).entries[0].append.timeout_ms, expected);
  }
});

test("an append that is aborted before it is sent is stored only by its retry", async () => {
  const stream = (await newBasin()).stream("s");
  await stream.append("first");
  const stop = new AbortController();
  const aborted = stream.append("dropped", stop).catch((error) => error);
  stop.abort();
  await stream.append("later");
  const { retry } = await aborted;
  await Promise.all([retry(), retry()]);
  assert.deepEqual(await texts(stream), ["first", "later", "dropped"]);
});

test("an aborted append is not repeated after a refusal, and leaves its batch number to the next", async (t) => {
  const { basin, held, requests } = await proxied(t, isAppend);
  const stream = basin.stream("s");
  const stop = new AbortController();
  const aborted = assert.rejects(stream.append("refused", stop), { code: "aborted" });
  await held(0);
  stop.abort();
  await aborted;
  refuse(requests[0].response, 429, { code: "rate_limited", message: "overloaded" });
  const later = stream.append("later");
  (await held(1)).forward();
  await later;
  assert.deepEqual(writerOf(requests[1]), writerOf(requests[0]));
  assert.deepEqual(await texts(stream), ["later"]);
});

test("a rejection beside an unanswered attempt is an unknown outcome, and retires the writer", async (t) => {
  const { basin, held, requests } = await proxied(t, isAppend, { silenceTimeMs: 200 });
  const stream = basin.stream("s");
  const rejected = assert.rejects(stream.append("a"), { code: "fencing_token_mismatch", outcome: "unknown" });
  assert.equal((await held(1)).body, requests[0].body);
  refuse(requests[0].response, 412, { fencing_token_mismatch: "other" });
  await rejected;
  const next = held(requests.length);
  const later = stream.append("b");
  (await next).forward();
  await later;
  assert.notEqual(writerOf(await next).id, writerOf(requests[0]).id);
});

test("the retry of an aborted append keeps its writer, and its tail however old that is", async (t) => {
  const { basin, held, requests } = await proxied(t, isAppend, { retryTimeMs: 0 });
  const stop = new AbortController();
  const aborted = basin
    .stream("s")
    .append("a", stop)
    .catch((error) => error);
  await held(0);
  stop.abort();
  await connect().basin(basin.name).stream("s").append("other");
  const tomorrow = Date.now() + 86_400_000;
  t.mock.method(Date, "now", () => tomorrow);
  const { retry } = await aborted;
  const retries = Promise.all([retry(), retry()]);
  requests[0].response.destroy();
  (await held(1)).forward();
  assert.deepEqual(await retries, Array(2).fill({ start: 1, end: 2, isRepeat: false }));
  assert.equal(requests[1].body, requests[0].body);
});

test("an append that the server cannot decode fails alone", async () => {
  const basin = await newBasin();
  const streams = [basin.stream("a"), basin.stream("b")];
  await Promise.all(streams.map((stream) => stream.append("first")));
  const invalid = assert.rejects(streams[0].append("x", { fencingToken: "\ud800" }), { outcome: "no_effect" });
  await Promise.all([invalid, streams[1].append("second")]);
});

test("appends beyond the client's memory are refused until others have ended", async (t) => {
  const { basin, held } = await proxied(t, isAppend, { retryTimeMs: 0 });
  const stream = basin.stream("s");
  const append = () => stream.append("x").catch((error) => error.code);
  const codes = [append()];
  const { response } = await held(0);
  while (codes.length < 1 << 17) codes.push(append());
  assert.equal(await codes.at(-1), "queue_full");
  response.destroy();
  assert.deepEqual([...new Set(await Promise.all(codes))], ["transport", "timeout", "queue_full"]);
  await Promise.all([stream.append("x".repeat(100_000)), held(1).then(({ forward }) => forward())]);
});

test("a producer splits its records by count and size, and advances its condition", async () => {
  const stream = (await newBasin()).stream("s");
  const producer = stream.producer({ matchSeqNum: 0 });
  const bodies = [...Array(1500).keys(), "x".repeat(600_000), "y".repeat(600_000)].map(String);
  const tickets = await Promise.all(bodies.map((body) => producer.send(body)));
  await producer.close();
  assert.deepEqual(await Promise.all(tickets.map((ticket) => ticket.seqNum())), [...bodies.keys()]);
  assert.deepEqual(await texts(stream), bodies);
  await assert.rejects(producer.send("late"), { code: "closed" });
});

test("a full producer waits, and a failed one sends nothing more", async (t) => {
  const { basin, held, requests } = await proxied(t, isAppend);
  const producer = basin.stream("s").producer({ bufferBytes: 100 });
  const first = await producer.send("a");
  const { response } = await held(0);
  const second = producer.send("b".repeat(100));
  assert.equal(await Promise.race([second, sleep(50, "waiting")]), "waiting");
  refuse(response, 403, { code: "permission_denied", message: "scripted" });
  await assert.rejects((await second).seqNum(), { code: "closed", outcome: "no_effect" });
  for (const call of [first.seqNum, () => producer.send("c"), () => producer.close()]) {
    await assert.rejects(call, { code: "permission_denied" });
  }
  assert.equal(requests.length, 1);
});

test("a record that a failed producer refuses has no effect and no retry", async (t) => {
  const { basin, held } = await proxied(t, isAppend, { retryTimeMs: 0 });
  const producer = basin.stream("s").producer();
  await producer.send("queued");
  (await held(0)).response.destroy();
  const unknown = await producer.flush().catch((error) => error);
  const refused = await producer.send("refused").catch((error) => error);
  assert.deepEqual([refused.outcome, refused.code, refused.retry], ["no_effect", unknown.code, undefined]);
  const retry = refused.cause.retry();
  (await held(1)).forward();
  assert.deepEqual(await retry, { start: 0, end: 1, isRepeat: false });
});

test("only a plain append continues in a new stream of the same name", async () => {
  const basin = await newBasin();
  const stream = basin.stream("s");
  const producer = stream.producer();
  await stream.append("old");
  await (await producer.send("old")).seqNum();
  let streamId;
  for await (const record of stream.read()) streamId = record.streamId;
  await raw(basin, "DELETE", "/streams/s");
  await until(async () => (await raw(basin, "PUT", "/streams/s")).ok);
  await stream.append("new");
  await assert.rejects((await producer.send("x")).seqNum(), { code: "stream_not_found" });
  await assert.rejects(texts(stream, { streamId, waitForStream: true }), { code: "stream_not_found" });
  assert.deepEqual(await texts(stream), ["new"]);
});

test("many readers share one listener of their signal, which ends them", async () => {
  const stream = (await newBasin()).stream("s");
  const stop = new AbortController();
  const readers = Array.from({ length: 12 }, () =>
    stream.read({ follow: true, waitForStream: true, signal: stop.signal }),
  );
  await Promise.all([...readers.map((reader) => reader.next()), stream.append("a")]);
  assert.equal(getEventListeners(stop.signal, "abort").length, 1);
  const aborted = readers.map((reader) => assert.rejects(reader.next(), { code: "aborted" }));
  stop.abort();
  await Promise.all(aborted);
});

test("only 64 readers start at a time, unless none of them gets a response", async (t) => {
  const start = async (silenceTimeMs) => {
    const { basin, requests } = await proxied(t, (body) => body === "", { silenceTimeMs, retryTimeMs: Infinity });
    for (let index = 0; index < 70; index++) texts(basin.stream(`s${index}`)).catch(() => {});
    return { requests, count: () => new Set(requests.map(({ response }) => response.req.url)).size };
  };
  const patient = await start(3_600_000);
  const hasty = await start(200);
  await until(() => hasty.count() === 70 && patient.count() >= 64);
  assert.equal(patient.count(), 64);
  patient.requests[0].forward();
  await until(() => patient.count() === 65);
});

test("a subscription delivers the new records under its prefix until it is closed", async () => {
  const basin = await newBasin();
  await basin.stream("a b/1").append("old");
  const events = await basin.subscribe({ prefix: "a b/" });
  for (const name of ["other", "a b/1"]) await basin.stream(name).append("new");
  const { value } = await events.next();
  assert.deepEqual([value.stream, value.records.map((record) => record.text)], ["a b/1", ["new"]]);
  const next = events.next();
  events.close();
  assert.equal((await next).done, true);
});

test("more calls than request slots share one token, and outlast a failure of its source", async () => {
  const basin = await newBasin();
  await basin.stream("s").ensure();
  let callsCount = 0;
  const token = async () => (++callsCount === 1 ? Promise.reject(new Error("down")) : "any");
  const stream = connect({ token }).basin(basin.name).stream("s");
  await Promise.all(Array.from({ length: 300 }, () => stream.tail()));
  assert.equal(callsCount, 2);
});

test("closing the client fails its calls, and cancels its handlers", async (t) => {
  const { client, basin, held } = await proxied(t, isAppend);
  await basin.consumer("c").ensure();
  await connect().basin(basin.name).stream("s").append("a");
  let cancelled;
  const handler = (_, signal) => (cancelled = once(signal, "abort"));
  const calls = [
    assert.rejects(basin.stream("s").append("b"), { code: "closed", outcome: "unknown" }),
    assert.rejects(texts(basin.stream("s"), { follow: true }), { code: "closed" }),
    assert.rejects(basin.consumer("c").run(handler), { code: "closed" }),
  ];
  await Promise.all([held(0), until(() => cancelled !== undefined)]);
  client.close();
  await Promise.all([...calls, cancelled]);
  await assert.rejects(basin.stream("s").append("c"), { code: "closed", outcome: "no_effect" });
});

test("a rejection without a value fails its batch", async () => {
  const basin = await newBasin();
  await basin.consumer("c").ensure();
  await basin.stream("s").append("a");
  const stop = new AbortController();
  await basin.consumer("c").run(({ attempt }) => (attempt === 1 ? Promise.reject() : stop.abort()), stop);
});

test("the event loop runs between handlers that block it", async () => {
  const basin = await newBasin();
  await basin.consumer("c").ensure();
  for (const name of "abcdef") await basin.stream(name).append("x");
  const stop = new AbortController();
  const steps = [];
  const handler = () => {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 30);
    setImmediate(() => steps.push("loop"));
    if (steps.push("handler") > 6) stop.abort();
  };
  await basin.consumer("c").run(handler, stop);
  assert.doesNotMatch(steps.join(), /handler,handler/);
});

test("a member leaves while its only handler ignores the cancellation, and then returns", async () => {
  const basin = await newBasin();
  await basin.consumer("c").ensure();
  await basin.stream("s").append("a");
  const stop = new AbortController();
  const hasLeft = async () => (await (await raw(basin, "GET", "/consumers/c")).json()).members?.length === 0;
  const handler = ({ attempt }) => (attempt === 1 ? until(hasLeft) : stop.abort());
  await basin.consumer("c").run(handler, { signal: stop.signal, jobTimeMaxMs: 100 });
});

test("an exception of the hook is logged, and fails no call", async () => {
  const warnings = [];
  const onAttempt = ({ operation }) => assert.fail(operation);
  const basin = await newBasin(connect({ onAttempt, logger: { ...logger, warn: (text) => warnings.push(text) } }));
  await basin.stream("s").append("a");
  assert.deepEqual(await texts(basin.stream("s")), ["a"]);
  for (const operation of ["CreateBasin", "Append", "ReadSession"]) {
    assert.ok(warnings.includes(`the hook onAttempt has failed: ${operation}`), operation);
  }
  assert.throws(() => connect({ onAttempt: true }), { code: "invalid" });
});

const LONG_LEASE = { holder: "holder", durationMs: 600_000 };

async function newStream(basin) {
  const stream = basin.stream("s");
  await stream.ensure();
  return stream;
}

test("invalid keys, epochs and options of leases are refused", async () => {
  const stream = await newStream(await newBasin());
  for (const options of [
    { idempotencyKey: 1 },
    { idempotencyKey: null },
    { idempotencyKey: "\ud800" },
    { epoch: 1.5 },
  ]) {
    await assert.rejects(stream.append("x", options), { code: "invalid" });
  }
  assert.throws(() => stream.producer({ idempotencyKey: "k" }), { code: "invalid" });
  await assert.rejects(stream.clearEpoch(), { code: "invalid" });
  for (const options of [{ durationMs: 10 }, { durationMs: NaN }, { waitMs: -1 }, { wait: 1 }, { holder: "" }]) {
    await assert.rejects(stream.acquireLease({ ...LONG_LEASE, ...options }), { code: "invalid", outcome: "no_effect" });
  }
  assert.equal(await stream.tail(), 0);
});

test("appends that share a request keep their own keys and epochs", async (t) => {
  const { basin, held } = await proxied(t, (body) => body.includes('"idempotency_key":"shared'));
  const streams = ["a", "b"].map((name) => basin.stream(name));
  for (const stream of streams) await stream.append("first", { idempotencyKey: "first" });
  const acks = Promise.all(streams.map((each, n) => each.append("x", { idempotencyKey: `shared ${n}`, epoch: n + 1 })));
  const request = await held(0);
  request.forward();
  await acks;
  const fields = JSON.parse(request.body).entries.map(({ append }) => `${append.idempotency_key}/${append.epoch}`);
  assert.deepEqual(fields, ["shared 0/1", "shared 1/2"]);
  const error = await streams[1].append("stale", { epoch: 1 }).catch((error) => error);
  assert.deepEqual([error instanceof ConditionFailed, error.epoch], [true, 2]);
});

test("a keyed retry keeps its forgotten writer", async (t) => {
  const { basin, held } = await proxied(t, isAppend);
  const failure = basin
    .stream("s")
    .append("x", { idempotencyKey: "k" })
    .catch((error) => error);
  (await held(0)).response.destroy();
  refuse((await held(1)).response, 403, { code: "permission_denied", message: "scripted" });
  const { retry } = await failure;
  const retried = retry();
  assert.ok(writerOf(await held(2)));
  refuse((await held(2)).response, 409, { code: "outcome_unknown", message: "scripted" });
  await assert.rejects(retried, { code: "outcome_unknown", outcome: "unknown" });
});

test("the end of a scope releases its lease, and a standby gets a higher generation", async () => {
  const stream = await newStream(await newBasin());
  let first, standby;
  {
    await using lease = await stream.acquireLease(LONG_LEASE);
    first = lease;
    standby = stream.acquireLease({ ...LONG_LEASE, holder: "standby", waitMs: Infinity });
    const { holder, generation, durationMs } = await stream.describeLease();
    assert.deepEqual([holder, generation, durationMs, lease.isHeld], ["holder", lease.generation, 600_000, true]);
    await stream.append("x", { fencingToken: lease.token, signal: lease.signal });
  }
  assert.deepEqual([first.isHeld, first.signal.reason.code], [false, "closed"]);
  const second = await standby;
  assert.ok(second.generation > first.generation);
  await assert.rejects(first.release(), { code: "lease_lost", outcome: "no_effect" });
  await second.release();
  assert.equal(await stream.describeLease(), undefined);
});

test("a signal ends the wait for a lease, and closing the client ends a lease", async () => {
  const client = connect();
  const stream = await newStream(await newBasin(client));
  await using lease = await stream.acquireLease(LONG_LEASE);
  const waiting = stream.acquireLease({ ...LONG_LEASE, waitMs: Infinity, signal: AbortSignal.timeout(50) });
  await assert.rejects(waiting, { code: "aborted" });
  await client.close();
  assert.deepEqual([lease.isHeld, lease.signal.reason.code], [false, "closed"]);
});

test("a lease counts from the sending of its request, and ends without any timer", async (t) => {
  const { basin, held } = await proxied(t, (body) => body.includes("attempt_id"));
  const stream = await newStream(basin);
  const now = performance.now.bind(performance);
  let offsetMs = 0;
  t.mock.method(performance, "now", () => now() + offsetMs);
  const acquisition = stream.acquireLease(LONG_LEASE);
  const request = await held(0);
  offsetMs = 100_000;
  request.forward();
  await using lease = await acquisition;
  assert.ok(lease.isHeld);
  offsetMs = 600_000;
  assert.ok(!lease.isHeld);
});

test("a lease is lost when no renewal gets a response", async (t) => {
  const { basin } = await proxied(t, (body) => body.startsWith('{"token"'));
  const stream = await newStream(basin);
  // On a busy machine, the acquisition itself can need a renewal.
  let lease;
  const options = { holder: "holder", durationMs: 1000, waitMs: Infinity };
  await until(async () => (lease = await stream.acquireLease(options).catch(() => {})));
  await once(lease.signal, "abort");
  assert.deepEqual([lease.isHeld, lease.signal.reason.code], [false, "lease_lost"]);
});

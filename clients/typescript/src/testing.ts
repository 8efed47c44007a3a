// A server for the tests of an application, with any of Node's test runners: `@millrace/client/testing`.

import { type ChildProcess, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { closeSync, openSync } from "node:fs";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { type Basin, Client } from "./index.js";

const WAIT_MS_MAX = 60_000;
const LOG_CHARACTERS_MAX = 4000;
// These are variables, so that the caller's flags override them.
const SMALL_SERVER = {
  MILLRACE_WORKERS: "1",
  MILLRACE_SHARDS: "1",
  MILLRACE_BUSY_POLL: "off",
  MILLRACE_SEGMENT_BYTES: "16MiB",
  MILLRACE_LOG_BYTES_MAX: "1GiB",
  MILLRACE_MEMORY_BYTES_MAX: "1GiB",
};
// The shell becomes the server. Its child waits for the end of the input, which means that the tests have ended without
// stopping the server. The Python client has the same script.
const WATCHDOG = 'exec 3<&0; (read -r _ <&3; kill -9 $$; sleep 1; rm -rf "$0") & exec "$@" </dev/null 3<&-';
const NOT_FOUND_STATUS = 127;
const CHECK_RUNNING_SERVER = "check MILLRACE_TEST_ENDPOINT, MILLRACE_TEST_TOKEN, and that the server is running";
const REMEDY = "or run the container image and set MILLRACE_TEST_ENDPOINT to its URL";

export interface ServerOptions {
  /** Further flags of `millrace serve`. A running server ignores them. */
  flags?: readonly string[];
}

/** A server for tests. Get one with `startServer`. */
export interface Server {
  /** The server's URL. */
  readonly endpoint: string;
  /** Its access token. */
  readonly token: string;
  /** The variables that connect a client without options, or the `millrace` command, to this server. */
  readonly environment: Readonly<Record<string, string>>;
  /** Returns a name that no other test has. If a basin is created with it, `stop` deletes that basin. */
  newBasinName(): string;
  /** Creates an empty basin with such a name, in which the first append creates a stream. */
  newBasin(): Promise<Basin>;
  /** Removes the server and its data. Of a running server, it deletes only the basins with those names. */
  stop(): Promise<void>;
}

/**
 * Starts a small server on a free port, with a temporary directory and a random root token. If the tests end without
 * `stop`, or are killed, the server and its directory disappear too. The binary is `MILLRACE_TEST_BINARY`, or else
 * `millrace` on the `PATH`.
 *
 * If `MILLRACE_TEST_ENDPOINT` is set, it starts nothing, and uses the server at that URL with `MILLRACE_TEST_TOKEN`.
 * It never uses `S2_ACCOUNT_ENDPOINT`, which may name a production server.
 *
 * Fails if the binary is missing, a new server has not started within a minute, or a running one is unavailable.
 */
export async function startServer({ flags = [], ...unknown }: ServerOptions = {}): Promise<Server> {
  for (const name in unknown) throw new TypeError(`startServer has no option "${name}"`);
  const running = process.env.MILLRACE_TEST_ENDPOINT?.replace(/\/+$/, "");
  // Without a token, a client would send the developer's own S2_ACCESS_TOKEN.
  const token = running ? process.env.MILLRACE_TEST_TOKEN || "none" : randomBytes(32).toString("hex");
  const basinNames: string[] = [];
  const { endpoint, remove } = await (running ? useRunning(running, token, basinNames) : serve(flags, token));
  const client = new Client({ endpoints: endpoint, token });
  let removal: Promise<void> | undefined;

  function newBasinName(): string {
    const name = `test-${randomBytes(12).toString("hex")}`;
    basinNames.push(name);
    return name;
  }

  return {
    endpoint,
    token,
    environment: { S2_ACCOUNT_ENDPOINT: endpoint, S2_ACCESS_TOKEN: token },
    newBasinName,
    async newBasin() {
      const basin = client.basin(newBasinName());
      await basin.ensure({ createStreamOnAppend: true });
      return basin;
    },
    async stop() {
      await client.close();
      await (removal ??= remove());
    },
  };
}

async function serve(flags: readonly string[], token: string) {
  if (process.platform !== "linux") throw new Error(`the Millrace server needs Linux; run the tests there, ${REMEDY}`);
  const binary = process.env.MILLRACE_TEST_BINARY || "millrace";
  // Inherited settings could connect the server to a production cluster or bucket.
  const inherited = Object.entries(process.env).filter(([name]) => !name.startsWith("MILLRACE_"));
  const folder = await mkdtemp(`${tmpdir()}/millrace-test-`);
  const settings = { MILLRACE_LISTEN: "127.0.0.1:0", MILLRACE_DATA: `${folder}/data`, MILLRACE_ROOT_TOKEN: token };
  const logPath = `${folder}/server.log`;
  const log = openSync(logPath, "w");
  const child = spawn("/bin/sh", ["-c", WATCHDOG, folder, binary, "serve", ...flags], {
    env: { ...Object.fromEntries(inherited), ...SMALL_SERVER, ...settings },
    stdio: ["pipe", log, log],
    detached: true,
  });
  closeSync(log);
  const exit = once(child, "exit");
  // A server that a test has not stopped must not keep the tests alive.
  child.unref();
  (child.stdin as Socket).unref();

  async function remove(): Promise<void> {
    child.ref();
    killGroup(child);
    await exit;
    await rm(folder, { recursive: true, force: true });
  }

  try {
    return { endpoint: await waitForEndpoint(child, logPath), remove };
  } catch (error) {
    await remove();
    throw error;
  }
}

async function waitForEndpoint(child: ChildProcess, logPath: string): Promise<string> {
  for (let waitedMs = 0; ; waitedMs += 10) {
    const status = child.exitCode ?? child.signalCode;
    const log = await readFile(logPath, "utf8");
    const endpoint = /^listening on (http\S+)\n/m.exec(log)?.[1];
    if (status === null && endpoint) return endpoint;
    if (status === NOT_FOUND_STATUS) {
      throw new Error(`cannot find the Millrace server; install it, set MILLRACE_TEST_BINARY, ${REMEDY}:\n${log}`);
    }
    if (status !== null || waitedMs > WAIT_MS_MAX) {
      const reason = status === null ? `has not started in ${WAIT_MS_MAX / 1000} s` : `has exited with ${status}`;
      throw new Error(`the test server ${reason}:\n${log.slice(-LOG_CHARACTERS_MAX)}`);
    }
    await sleep(10);
  }
}

/** Kills the server and its watchdog. */
function killGroup({ pid }: ChildProcess): void {
  try {
    if (pid) process.kill(-pid, "SIGKILL");
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== "ESRCH") throw error;
  }
}

async function useRunning(endpoint: string, token: string, basinNames: readonly string[]) {
  // Without a server, each test would otherwise wait for the retry time.
  await send("GET", `${endpoint}/health`, token);

  async function remove(): Promise<void> {
    for (const name of basinNames) await send("DELETE", `${endpoint}/v1/basins/${name}`, token);
  }

  return { endpoint, remove };
}

/** Sends a request to a running server. The status 404 counts as a success. */
async function send(method: string, url: string, token: string): Promise<void> {
  const headers = { authorization: `Bearer ${token}` };
  try {
    const response = await fetch(url, { method, headers, signal: AbortSignal.timeout(WAIT_MS_MAX) });
    const body = await response.text();
    if (!response.ok && response.status !== 404) throw new Error(`${response.status} ${body}`);
  } catch (cause) {
    throw new Error(`${method} ${url} has failed: ${cause}; ${CHECK_RUNNING_SERVER}`, { cause });
  }
}

// Shared helpers for the Node suites: the server at `S2_TARGET`, clients and unique names.

import { randomUUID } from "node:crypto";
import { S2 } from "@s2-dev/streamstore";

export const target = (process.env.S2_TARGET ?? "").replace(/\/$/, "");
if (!target) throw new Error("set S2_TARGET to the server's URL, e.g. http://127.0.0.1:8080");

export const unique = (prefix) => `${prefix}-${randomUUID().slice(0, 18)}`;

export function client(options = {}) {
  // After its default timeout of 5 s, the SDK repeats an append that a slow machine may have stored.
  const endpoints = { account: target, basin: target };
  return new S2({ accessToken: "ignored", endpoints, requestTimeoutMillis: 60_000, ...options });
}

/** Creates a new basin with one empty stream. */
export async function newStream({ config, s2 = client(), transport } = {}) {
  const basinName = unique("node");
  await s2.basins.create({ basin: basinName });
  const basin = s2.basin(basinName);
  const name = unique("stream");
  await basin.streams.create({ stream: name, config });
  return { s2, basinName, basin, name, stream: basin.stream(name, { forceTransport: transport }) };
}

export const sleep = (milliseconds) => new Promise((done) => setTimeout(done, milliseconds));

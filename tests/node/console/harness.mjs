// The browser and the API client of the console's tests. tests/console/test_console.py starts the server.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { chromium } from "playwright-core";

export const { S2_TARGET: target, S2_ACCESS_TOKEN: rootToken } = process.env;
const TIMEOUT_MS = 60_000;

const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
  args: ["--no-sandbox", "--disable-gpu", "--disable-quic"],
});
after(() => browser.close());

/** Sends a request with the root token, and returns the parsed response. Fails unless it succeeds. */
export async function api(method, path, body, headers = {}) {
  const response = await fetch(`${target}/v1${path}`, {
    method,
    headers: { authorization: `Bearer ${rootToken}`, "content-type": "application/json", ...headers },
    body: typeof body === "object" ? JSON.stringify(body) : body,
  });
  const text = await response.text();
  assert.ok(response.ok, `${method} ${path}: ${response.status} ${text}`);
  return text && JSON.parse(text);
}

export async function newBasin(config) {
  const basin = `basin-${randomUUID()}`;
  await api("POST", "/basins", { basin, config });
  return basin;
}

/** Creates a stream. `view` is its path in the console. */
export async function newStream({ basin, name = "events", config } = {}) {
  basin ??= await newBasin();
  const path = `/streams/${encodeURIComponent(name)}`;
  const call = (method, suffix, body, headers) => api(method, path + suffix, body, { "s2-basin": basin, ...headers });
  await call("PUT", "", config ?? {});
  const append = (records, headers) => call("POST", "/records", { records }, headers);
  return { basin, call, append, view: `/basins/${basin}${path}` };
}

const KAFKA_BASIN = { "s2-basin": "kafka-topics" };

export function kafkaApi(method, path, body) {
  return api(method, `/admin/kafka${path}`, body, KAFKA_BASIN);
}

/** Creates a topic, and returns a function that appends records to one of its partitions. */
export async function newTopic(name, partitionsCount) {
  await kafkaApi("POST", "/topics", { name, partitions_count: partitionsCount });
  return (partition, records, headers) =>
    api("POST", `/streams/${name}%2F${partition}/records`, { records }, { ...KAFKA_BASIN, ...headers });
}

export function kcatArguments(arguments_) {
  const settings = [
    "security.protocol=SASL_PLAINTEXT",
    "sasl.mechanism=PLAIN",
    "sasl.username=root",
    `sasl.password=${rootToken}`,
  ];
  const flags = [...settings, "auto.offset.reset=earliest"].flatMap((setting) => ["-X", setting]);
  return ["-b", process.env.KAFKA_TARGET, ...flags, ...arguments_];
}

/** Runs kcat with the root token, and returns its output. */
export function kcat(arguments_, input = "") {
  return execFileSync("kcat", kcatArguments(arguments_), { input, encoding: "utf8", timeout: 60_000 });
}

export async function signInAs(page, token) {
  await page.open("");
  await page.field("Access token").fill(token);
  await page.button("Sign in").click();
  await page.button("Sign out").waitFor();
}

/** Polls until `probe` returns `expected`. */
export async function eventually(probe, expected) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await sleep(50)) {
    try {
      return assert.deepEqual(await probe(), expected);
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/**
 * Defines a test that receives a page in a new browser profile, signed in with `token`. The test also fails on an
 * uncaught exception, a violation of the Content-Security-Policy, a token in a URL, or a request to another origin
 * than `otherOrigin`.
 */
export function browserTest(name, body, { token = rootToken, otherOrigin } = {}) {
  test(name, async () => {
    const context = await browser.newContext({ permissions: ["clipboard-read", "clipboard-write"], timezoneId: "UTC" });
    const problems = [];
    context.setDefaultTimeout(TIMEOUT_MS);
    context.on("weberror", (event) => problems.push(event.error().stack));
    context.on(
      "console",
      (message) => /Security.Policy|Trusted/i.test(message.text()) && problems.push(message.text()),
    );
    context.on("request", (request) => {
      const url = request.url();
      const isForeign = ![target, otherOrigin].includes(new URL(url).origin);
      if (isForeign || url.includes(rootToken) || url.includes("mr_")) problems.push(url);
    });
    if (token)
      await context.addInitScript(
        (token) => window.origin !== "null" && (sessionStorage["millrace.token"] = token),
        token,
      );
    try {
      await body(withHelpers(await context.newPage()), problems);
      assert.deepEqual(problems, []);
    } finally {
      await context.close();
    }
  });
}

function withHelpers(page) {
  const button = (name) => page.getByRole("button", { name, exact: true });
  return Object.assign(page, {
    button,
    open: (view) => page.goto(`${target}/console${view}`),
    sees: (text) => page.getByText(text).first().waitFor(),
    field: (label) => page.getByLabel(label, { exact: true }),
    submit: () => page.locator("dialog button[type=submit]").click(),
    /** Returns the text of each cell in the rows of the tables. */
    cells: () =>
      page.locator("tbody tr").evaluateAll((rows) => rows.map((row) => [...row.cells].map((cell) => cell.textContent))),
    /** Presses a button that copies text, and returns that text. */
    async copied(name) {
      await page.evaluate(() => navigator.clipboard.writeText(""));
      await button(name).last().click();
      const read = () => page.evaluate(() => navigator.clipboard.readText());
      await eventually(async () => (await read()) !== "", true);
      return read();
    },
  });
}

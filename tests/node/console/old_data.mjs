// Tests that the console refreshes what it shows, and marks what it cannot refresh.

import assert from "node:assert/strict";
import { api, browserTest, eventually, newBasin, newStream, signInAs } from "./harness.mjs";

const OLD = "The data on this page is old.";
const health = (page) => page.locator(".health").textContent();

browserTest("a frozen server makes the page old within five seconds", async (page) => {
  const identity = await api("GET", "/admin/identity");
  await page.clock.install();
  await page.open("");
  await eventually(() => health(page), "healthy");

  // The page's clock stops before the last response, so the test does not depend on the speed of the machine.
  const last = Promise.withResolvers();
  await page.route("**/v1/**", (route) => route.request().url().endsWith("/identity") && last.resolve(route));
  const heartbeat = await last.promise;
  await page.clock.pauseAt((await page.evaluate(() => Date.now())) + 10_000);
  await heartbeat.fulfill({ json: { ...identity, version: "last" } });
  await page.sees("Version last");
  await page.getByText(OLD).waitFor({ state: "detached" });
  await page.clock.runFor(5000);
  await page.sees(OLD);
  await eventually(() => health(page), "unknown");
});

browserTest("a lost server makes every page old until it returns", async (page) => {
  const stream = await newStream();
  for (const [view, current, old] of [
    ["/cluster?tab=nodes", "healthy", "unknown"],
    [stream.view, "Live", "Reconnecting"],
  ]) {
    const shows = (text) => page.getByText(text, { exact: true }).waitFor();
    await page.open(view);
    await shows(current);
    await page.context().setOffline(true);
    await page.sees(OLD);
    await shows(old);
    await eventually(() => page.getByRole("alert").count(), 1);
    await page.context().setOffline(false);
    await shows(current);
    await eventually(() => page.getByRole("alert").count(), 0);
  }
});

browserTest("the health is unknown while only its own request fails", async (page) => {
  await page.open("");
  await eventually(() => health(page), "healthy");
  await page.route("**/admin/cluster", (route) => route.fulfill({ status: 503, json: { message: "no quorum" } }));
  await page.sees(/No quorum\. The data below is from /);
  await page.sees(/It was healthy at /);
  assert.equal(await page.getByText("latency goal").count(), 0);
});

browserTest("the charts have a gap where the values of a node are missing", async (page) => {
  const point = (rate, index) => ({
    time_ms: 1.8e12 + index * 10_000,
    append_records_per_sec: rate,
    append_bytes_per_sec: rate,
    read_bytes_per_sec: 0,
    requests_per_sec: rate,
    is_partial: rate < 300,
  });
  const json = { interval_ms: 10_000, missing_nodes: [], points: [300, 200].map(point) };
  await page.route("**/admin/history", (route) => route.fulfill({ json }));
  await page.open("");
  await page.sees("The charts have a gap where the values of a node are missing");
  await page.sees("≥ 200 B/s");
  assert.equal(await page.locator(".series").first().textContent(), "Appends –");

  json.points = [300, 300].map(point);
  await page.reload();
  await page.sees("Appends 300 B/s");
  assert.equal(await page.getByText("The charts have a gap").count(), 0);
});

browserTest("the list of streams refreshes their tails", async (page) => {
  const stream = await newStream({ config: { retention_policy: { infinite: {} } } });
  await stream.append([{ body: "x", timestamp: 1e12 }]);
  await page.open(`/basins/${stream.basin}?prefix=ev*`);
  const shown = async () => (await page.cells())[0]?.slice(1, 3);
  await eventually(shown, ["1", "2001-09-09 01:46:40"]);
  await stream.append([{ body: "x", timestamp: 1e12 + 60_000 }]);
  await eventually(shown, ["2", "2001-09-09 01:47:40"]);
});

browserTest("no view creates a deleted stream again", async (page) => {
  const basin = await newBasin({ create_stream_on_read: true });
  const listing = () => api("GET", "/streams", undefined, { "s2-basin": basin });
  const stream = await newStream({ basin });
  await stream.append([{ body: "soon gone" }]);
  const [config, streams] = [await stream.call("GET", ""), await listing()];
  await page.open(stream.view);
  await page.sees("soon gone");
  await stream.call("DELETE", "");
  await page.sees("This stream does not exist");
  await eventually(async () => (await listing()).streams, []);

  // These responses predate the deletion, so each view still reads the stream.
  await page.route("**/v1/streams/events", (route) => route.fulfill({ json: config }));
  await page.route("**/v1/streams?*", (route) => route.fulfill({ json: streams }));
  for (const view of [stream.view, `/basins/${basin}`]) {
    const [response] = await Promise.all([page.waitForResponse(/\/events\/records/), page.open(view)]);
    assert.equal(response.status(), 404);
  }
  assert.deepEqual((await listing()).streams, []);
});

browserTest(
  "a new permission enables its button without a reload",
  async (page) => {
    const { basin, view } = await newStream();
    const names = { basins: { exact: basin }, streams: { prefix: "" } };
    const token = await api("POST", "/access-tokens", { id: "promoted", scope: { ...names, ops: ["read"] } });
    await signInAs(page, token.access_token);
    await page.open(view);
    assert.ok(await page.button("Append record").isDisabled());
    await api("POST", "/grants", { principal: "promoted", grant: { ...names, ops: ["append"] } });
    await eventually(() => page.button("Append record").isEnabled(), true);
  },
  { token: null },
);

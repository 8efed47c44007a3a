// Tests the administration of topics and consumer groups, and the records of all partitions of a topic.

import assert from "node:assert/strict";
import { api, browserTest, eventually, kafkaApi, kcat, newTopic, signInAs } from "./harness.mjs";

/** Returns the bodies of the records in the list, by scrolling through it. */
async function bodies(page) {
  return page.locator(".scroller").evaluate(async (scroller) => {
    const seen = new Map();
    const frame = () => new Promise(requestAnimationFrame);
    for (let top = 0; top < scroller.scrollHeight; top += scroller.clientHeight / 2) {
      scroller.scrollTop = top;
      await frame().then(frame);
      for (const row of scroller.querySelectorAll("[role=option]")) {
        seen.set(row.id, row.querySelector(".preview > span").textContent);
      }
    }
    return [...seen.values()];
  });
}

async function confirm(page, name) {
  await page.field("Type its name to confirm").fill(name);
  await page.submit();
}

const settingOf = async (topic, name) =>
  (await kafkaApi("GET", `/topics/${topic}/config`)).settings.find((setting) => setting.name === name).value;

browserTest("a topic is created, gains partitions, and is deleted", async (page) => {
  await page.open("/topics");
  await page.button("Create topic").click();
  await page.field("Name").fill("invoices");
  await page.field("Partitions").fill("2");
  await page.field("Retention time").fill("3d");
  await page.submit();
  await page.sees("No records yet");
  assert.equal(await settingOf("invoices", "retention.ms"), "259200000");

  await page.button("Add partitions").click();
  await page.field("New total").fill("1");
  await page.submit();
  await page.getByRole("alert").waitFor();
  await page.field("New total").fill("3");
  await page.submit();
  await page.sees("3 partitions · 1 replica");
  await page.getByRole("link", { name: "Partitions" }).click();
  await eventually(async () => (await page.cells()).map((row) => row[1]), ["invoices/0", "invoices/1", "invoices/2"]);

  await page.getByRole("link", { name: "Settings" }).click();
  await page.button("Delete topic").click();
  await confirm(page, "invoice");
  await page.sees("The name does not match.");
  await confirm(page, "invoices");
  await page.sees("Deleted the topic invoices");
  assert.deepEqual((await kafkaApi("GET", "/topics?prefix=invoices")).topics, []);
});

browserTest("a produced record reaches the partition that a Kafka client chooses for its key", async (page) => {
  await newTopic("keyed", 7);
  const keys = ["a", "bé", "abcd", "customer-12345"];
  kcat(["-P", "-t", "keyed", "-K", ":", "-X", "partitioner=murmur2"], keys.map((key) => `${key}:kcat\n`).join(""));
  await page.open("/topics/keyed");
  for (const key of keys) {
    await page.button("Produce record").click();
    await page.field("Key").fill(key);
    await page.field("Value").fill("console");
    await page.field("Headers").fill("key=other");
    await page.submit();
    await page.getByRole("option", { name: `${key} console` }).waitFor();
  }
  const lines = kcat(["-C", "-t", "keyed", "-e", "-q", "-f", "%p %k %s %h\\n"]).split("\n");
  const from = (ending) => lines.filter((line) => line.endsWith(ending)).map((line) => line.replace(ending, ""));
  assert.equal(from(" kcat ").length, keys.length);
  assert.deepEqual(from(" console key=other").sort(), from(" kcat ").sort());
});

browserTest("the partitions of a topic are merged by time, in both directions", async (page) => {
  const append = await newTopic("merged", 4);
  // The partitions are uneven, and one is empty.
  const start = Date.now() - 60_000;
  const all = Array.from({ length: 700 }, (_, index) => ({ body: `r${index}`, timestamp: start + index }));
  const partitionOf = (index) => (index < 250 ? 0 : index % 50 === 0 ? 2 : index % 3 === 0 ? 0 : 1);
  for (const partition of [0, 1, 2]) {
    await append(
      partition,
      all.filter((_, index) => partitionOf(index) === partition),
    );
  }
  const expected = all.map(({ body }) => body);
  const exhaust = async (label, end) => {
    await eventually(async () => {
      await page.button(label).evaluateAll((buttons) => buttons[0]?.click());
      return page.getByText(end).count();
    }, 1);
    await page.sees("700 records");
  };

  await page.open("/topics/merged?seq_num=0");
  await exhaust("Load newer records", "Check for newer records");
  assert.deepEqual(await bodies(page), expected);

  await page.open("/topics/merged");
  await page.getByRole("option", { name: "r699" }).waitFor();
  await exhaust("Load older records", "Start of the topic");
  assert.deepEqual(await bodies(page), expected);

  await page.button("Follow").click();
  await append(3, [{ body: "live" }]);
  await page.getByRole("option", { name: "3 · 0" }).click();
  await page.sees("Partition 3, offset 0");

  await page.open(`/topics/merged?timestamp=${start + 640}&filter=r65`);
  await page.sees("10 matching records");
  assert.deepEqual(await bodies(page), expected.slice(650, 660));
});

browserTest("a shorter retention needs confirmation, and a partition's page cannot change it", async (page) => {
  await newTopic("retained", 1);
  await page.open("/topics/retained?tab=settings");
  await page.field("retention.ms").fill("30d");
  await page.button("Save").click();
  await page.sees("retention.ms changes from forever to 30d");
  await confirm(page, "retained");
  await eventually(() => page.field("retention.ms").getAttribute("placeholder"), "Default");
  await page.field("retention.ms").fill("1h");
  await page.button("Save").click();
  await page.sees("retention.ms changes from 30d to 1h");
  await page.button("Cancel").click();
  assert.equal(await settingOf("retained", "retention.ms"), "2592000000");
  await page.button("Save").click();
  await confirm(page, "retained");
  await eventually(() => settingOf("retained", "retention.ms"), "3600000");

  await page.open("/basins/kafka-topics/streams/retained%2F0?tab=settings");
  assert.equal(await page.field("Retention time").inputValue(), "1h");
  assert.ok(await page.field("Retention time").isDisabled());
  assert.equal(await page.button("Delete stream").count(), 0);
  await page.button("Save").click();
  await page.sees("Saved the configuration");
  assert.equal(await settingOf("retained", "retention.ms"), "3600000");
  await page.getByRole("link", { name: "settings of the topic retained" }).click();
  await page.field("retention.ms").waitFor();
});

browserTest("a group's offsets are reset to those in the preview, and the group is deleted", async (page) => {
  const append = await newTopic("replayed", 1);
  await append(0, [{ body: "a" }, { body: "b" }, { body: "c" }]);
  kcat(["-G", "replayer", "-e", "-q", "replayed"]);
  const committed = async () => (await kafkaApi("GET", "/groups/replayer")).partitions[0].committed_offset;
  await page.open("/topics/replayed?tab=consumers");
  await page.getByRole("link", { name: "replayer" }).click();

  await page.button("Reset offsets").click();
  await page.field("Reset to").selectOption("shift");
  await page.field("Distance").fill("-2");
  await page.submit();
  await page.sees("read up to 2 records again");
  assert.equal(await committed(), 3);
  await page.button("Commit these offsets").click();
  await eventually(committed, 1);

  await page.button("Reset offsets").click();
  await page.field("Reset to").selectOption("latest");
  await page.submit();
  await page.sees("skip up to 2 records");
  await append(0, [{ body: "after the preview" }]);
  await page.button("Commit these offsets").click();
  await eventually(committed, 3);

  await page.button("Delete consumer group").click();
  await confirm(page, "replayer");
  await page.sees("Deleted the consumer group replayer");
  assert.deepEqual((await kafkaApi("GET", "/groups?prefix=replayer")).groups, []);
});

browserTest(
  "a read-only token sees every Kafka page without an error, and can change nothing",
  async (page) => {
    const append = await newTopic("viewed", 1);
    await append(0, [{ body: "visible" }]);
    kcat(["-G", "viewers", "-e", "-q", "viewed"]);
    const [all, read] = [{ prefix: "" }, { read: true }];
    const scope = { basins: all, streams: all, op_groups: { account: read, basin: read, stream: read } };
    await signInAs(page, (await api("POST", "/access-tokens", { id: "viewer", scope })).access_token);
    const pages = [
      ["/topics", "viewed", "Create topic"],
      ["/topics/viewed", "visible", "Produce record", "Add partitions"],
      ["/topics/viewed?tab=consumers", "viewers"],
      ["/topics/viewed?tab=settings", "retention.ms", "Save", "Delete topic"],
      ["/groups/viewers", "Committed offset", "Reset offsets", "Delete consumer group"],
      ["/transactions", "No open transactions"],
      ["/grants", "describe-group", "Add grant"],
    ];
    for (const [view, text, ...buttons] of pages) {
      await page.open(view);
      await page.sees(text);
      for (const name of buttons) assert.ok(await page.button(name).isDisabled(), name);
      assert.equal(await page.getByRole("alert").count(), 0, view);
    }
  },
  { token: null },
);

browserTest("no page is wider than a phone", async (page) => {
  const name = "a-long-name-".repeat(8);
  const append = await newTopic(name, 2);
  await append(0, [{ body: "narrow" }]);
  kcat(["-G", name, "-e", "-q", name]);
  await page.setViewportSize({ width: 360, height: 740 });
  const topic = ["", "partitions", "consumers", "settings"].map((tab) => `/topics/${name}?tab=${tab}`);
  const stream = ["", "storage", "settings"].map((tab) => `/basins/kafka-topics/streams/${name}%2F0?tab=${tab}`);
  const others = ["", "basins", "cluster", "topics", "groups", `groups/${name}`, "transactions", "tokens", "grants"];
  const basin = ["", "live-view", "consumers"].map((tab) => `/basins/kafka-topics?tab=${tab}`);
  for (const view of [...topic, ...stream, ...basin, ...others.map((path) => `/${path}`)]) {
    await page.open(view);
    await page.locator("main :is(.card, .stat)").first().waitFor();
    await page.getByRole("progressbar").first().waitFor({ state: "detached" });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360, view);
  }
});

// Tests the decoding of Avro records, with the real schema registry at SCHEMA_REGISTRY.

import assert from "node:assert/strict";
import avro from "../../../server/console/node_modules/avsc/lib/index.js";
import { browserTest, newTopic } from "./harness.mjs";

async function register(subject, schema, references) {
  const response = await fetch(`${process.env.SCHEMA_REGISTRY}/subjects/${subject}/versions`, {
    method: "POST",
    headers: { "content-type": "application/vnd.schemaregistry.v1+json" },
    body: JSON.stringify({ schema: JSON.stringify(schema), references }),
  });
  assert.ok(response.ok, await response.clone().text());
  return (await response.json()).id;
}

/** Returns data in Confluent's wire format, in base64. */
function framed(id, data) {
  const header = Buffer.alloc(5);
  header.writeInt32BE(id, 1);
  return Buffer.concat([header, data]).toString("base64");
}

browserTest("keys and values are decoded, and hostile ones do not stop the page", async (page) => {
  const record = (name, fields) => ({ type: "record", name, namespace: "shop", fields });
  const address = record("Address", [{ name: "city", type: "string" }]);
  const order = record("Order", [
    { name: "to", type: "shop.Address" },
    { name: "note", type: ["null", "string"], default: null },
  ]);
  await register("address", address);
  const orderId = await register("orders-value", order, [{ name: "shop.Address", subject: "address", version: 1 }]);
  const keyId = await register("orders-key", { type: "long" });
  const nullsId = await register("nulls", { type: "array", items: "null" });

  const registry = {};
  const [, orderType, long] = [address, order, "long"].map((schema) => avro.Type.forSchema(schema, { registry }));
  const append = await newTopic("orders", 1);
  const key = [btoa("key"), framed(keyId, long.toBuffer(4711))];
  const records = [
    { headers: [key], body: framed(orderId, orderType.toBuffer({ to: { city: "<img src=x>Köln" }, note: null })) },
    { body: framed(nullsId, long.toBuffer(2 ** 50)) },
    { body: framed(orderId, Buffer.from([0x7e])) },
    { body: framed(999_999, Buffer.from([1])) },
  ];
  await append(0, records, { "s2-format": "base64" });

  await page.open("/topics/orders");
  await page.getByRole("option", { name: /4711.*"to": \{.*Köln.*"note": null/ }).click();
  await page.sees(`Decoded from Avro with schema ${orderId}.`);
  assert.deepEqual(JSON.parse(await page.locator(".body").textContent()).to, { city: "<img src=x>Köln" });
  const outcomes = ["Only the start is shown.", "The data does not match the schema", "The registry lacks this schema"];
  for (const [index, text] of outcomes.entries()) {
    await page.locator(`#record-0-${index + 1}`).click();
    await page.sees(text);
  }

  await page.open("/basins/kafka-topics/streams/orders%2F0?record=0");
  await page.sees("Decoded from Avro");
  await page.button("Hex").click();
  await page.locator(".body.hex").waitFor();
});

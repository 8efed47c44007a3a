// Appends 0, 1, 2, ... in one session and prints each acknowledged sequence number, while a cluster test kills the
// node.
// Usage: node count.mjs BASIN STREAM COUNT

import { AppendInput, AppendRecord } from "@s2-dev/streamstore";
import { client, sleep } from "./target.mjs";

const [basin, name, count] = process.argv.slice(2);
const stream = client({ retry: { maxAttempts: 10 } }).basin(basin).stream(name);
const session = await stream.appendSession();
for (let number = 0; number < Number(count); number++) {
  const ticket = await session.submit(AppendInput.create([AppendRecord.string({ body: `${number}` })]));
  console.log(`${(await ticket.ack()).start.seqNum}`);
  await sleep(10);
}
await session.close();
await stream.close();

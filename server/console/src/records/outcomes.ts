// The outcome of the Kafka transactions of records, which a read does not reveal.

import { useRef } from "preact/hooks";
import { send } from "../api/http";
import type { StreamRecord, StreamRef } from "../api/records";
import type { U64 } from "../lib/format";
import { useLoad } from "../lib/load";
import { forEachConcurrently } from "../lib/wait";
import { REFRESH_MS } from "../ui/listing";
import { idOf } from "./record";

/** `unstable` is a record at or after the start of an open transaction. */
export type Outcome = "aborted" | "unstable";

interface AbortedRecords {
  ranges: { seq_num: U64; end_seq_num: U64 }[];
  last_stable_offset: U64;
  next_seq_num: U64 | null;
}

/** Returns a function that gives the outcome of each of `records`, unless a `read_committed` consumer receives it. */
export function useOutcomes(source: StreamRef | undefined, records: StreamRecord[]) {
  const load = async (signal: AbortSignal) => {
    const outcomes = new Map<StreamRecord, Outcome>();
    const sourceOf = (record: StreamRecord) => record.origin?.source ?? source!;
    await forEachConcurrently([...new Set(records.map(sourceOf))], async (stream) => {
      const own = records.filter((record) => sourceOf(record) === stream);
      for (const [record, outcome] of await loadOutcomes(stream, own, signal)) outcomes.set(record, outcome);
    });
    return outcomes;
  };
  const isKafka = !source || /^[\w.-]+\/\d+$/.test(source.stream);
  const { data } = useLoad(isKafka && load, [source, records.map(idOf)], REFRESH_MS);
  // The previous result stays in use while the list scrolls, so that the marks do not flicker.
  const latest = useRef(data);
  latest.current = data ?? latest.current;
  return (record: StreamRecord) => latest.current?.get(record);
}

async function loadOutcomes({ basin, stream }: StreamRef, records: StreamRecord[], signal: AbortSignal) {
  const outcomes = new Map<StreamRecord, Outcome>();
  for (let rest = records; rest.length > 0;) {
    const query = { seq_num: rest[0]!.seqNum, end_seq_num: rest.at(-1)!.seqNum + 1n };
    const page = await send<AbortedRecords>({ path: ["admin", "kafka", "aborted", stream], basin, query }, signal);
    for (const record of rest) {
      const { seqNum } = record;
      if (page.ranges.some((range) => BigInt(range.seq_num) <= seqNum && seqNum < BigInt(range.end_seq_num))) {
        outcomes.set(record, "aborted");
      } else if (seqNum >= BigInt(page.last_stable_offset)) outcomes.set(record, "unstable");
    }
    const next = page.next_seq_num;
    rest = next === null || BigInt(next) <= query.seq_num ? [] : rest.filter(({ seqNum }) => seqNum >= BigInt(next));
  }
  return outcomes;
}

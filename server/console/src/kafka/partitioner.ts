// The choice of a partition by key, as the Java client makes it.

import { toArray, type Bytes } from "../lib/bytes";

export function partitionOfKey(key: Bytes, partitionsCount: number): number {
  return (murmur2(toArray(key)) & 0x7fffffff) % partitionsCount;
}

/** The 32-bit MurmurHash2, with Kafka's seed. */
function murmur2(data: Uint8Array<ArrayBuffer>): number {
  const mix = (value: number) => Math.imul(value, 0x5bd1e995);
  const wholeBytes = data.length & ~3;
  let hash = 0x9747b28c ^ data.length;
  for (let offset = 0; offset < wholeBytes; offset += 4) {
    const word = mix(new DataView(data.buffer).getInt32(offset, true));
    hash = mix(hash) ^ mix(word ^ (word >>> 24));
  }
  const rest = data.subarray(wholeBytes);
  if (rest.length > 0) hash = mix(hash ^ rest.reduceRight((word, byte) => (word << 8) | byte, 0));
  hash = mix(hash ^ (hash >>> 13));
  return hash ^ (hash >>> 15);
}

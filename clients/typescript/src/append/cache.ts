// The idle writers of a client. With one of them, a new handle needs no locate, and adds no writer to its stream.

import { IS_NODE } from "../http.js";
import type { Transport } from "../transport.js";
import type { Writer } from "./writer.js";

/** Beyond this number, the least recently used streams lose their writers. A handle still has its last one. */
const WRITERS_MAX = 32_768;
/** V8 needs linear time to find the first key of a map after many deletions, so writers are evicted in bulk. */
const EVICTION_COUNT = 1024;

export class WriterCache {
  readonly #idle = new Map<string, Writer[]>();
  #count = 0;

  constructor(private readonly transport: Transport) {}

  /** Returns an idle writer that was created with the current token. */
  take(address: string, lastUsed?: Writer): Writer | undefined {
    const writers = this.#idle.get(address);
    const writer = writers?.pop() ?? lastUsed;
    if (writers) this.#count--;
    if (writers?.length === 0) this.#idle.delete(address);
    if (!writer?.isIdle) return undefined;
    writer.isIdle = false;
    writer.isReused = true;
    return writer.tokenGeneration === this.transport.tokenGeneration ? writer : undefined;
  }

  /** Adds a writer whose next batch number is unused. */
  put(writer: Writer): void {
    writer.isIdle = true;
    // In a browser, the rejection of a stale stream ID has an unknown outcome, so a new handle must not get one.
    if (!IS_NODE) return;
    const writers = this.#idle.get(writer.address) ?? [];
    writers.push(writer);
    this.#idle.delete(writer.address);
    this.#idle.set(writer.address, writers);
    if (++this.#count > WRITERS_MAX) this.#evict();
  }

  #evict(): void {
    for (const [address, writers] of this.#idle) {
      this.#idle.delete(address);
      this.#count -= writers.length;
      if (this.#count <= WRITERS_MAX - EVICTION_COUNT) return;
    }
  }
}

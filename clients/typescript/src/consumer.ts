// Named consumers (docs/concepts/subscriptions.md).

import { create } from "./call.js";
import type { Headers } from "./http.js";
import { checkNames } from "./options.js";
import { type Handler, Runner, type RunOptions } from "./runner.js";
import { type CallOptions, signalOf } from "./settings.js";
import type { Transport } from "./transport.js";

export interface ConsumerConfig {
  /** The default matches all streams. */
  prefix?: string;
  /** The default is `now`, which skips the records that exist when the consumer is created. */
  start?: "earliest" | "now";
}

/** A named consumer, whose positions the server stores. Get one with `Basin.consumer`. */
export class Consumer {
  readonly name: string;
  readonly #transport: Transport;
  readonly #headers: Headers;

  /** @internal */
  constructor(transport: Transport, name: string, headers: Headers) {
    this.name = name;
    this.#transport = transport;
    this.#headers = headers;
  }

  /** Creates the consumer, unless one has this name. That one keeps its settings. */
  async ensure(config: ConsumerConfig = {}, options?: CallOptions): Promise<void> {
    checkNames(config, { prefix: true, start: true }, "setting");
    const body = JSON.stringify({ ...config, consumer: this.name });
    return create(this.#transport, { path: "/consumers", headers: this.#headers, body }, signalOf(options));
  }

  /**
   * Joins the consumer as a member, and calls `handler` for its batches until the signal is aborted.
   *
   * Each record is handled at least once, and the records of each stream in order. A batch is committed when the
   * handler's promise is fulfilled. After an error, only that stream is retried, after a growing delay or that of a
   * `RetryLater`. No record is ever skipped: to give up on one, store it elsewhere once `Batch.attempt` is high.
   *
   * @throws {MillraceError} No retry can help, as after `consumer_not_found`, or the last commit has failed.
   */
  async run(handler: Handler, options: RunOptions = {}): Promise<void> {
    await new Runner(this.#transport, { name: this.name, headers: this.#headers }, handler, options).run();
  }
}

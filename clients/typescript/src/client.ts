// The client, and its handles of basins. Creating a handle sends no request.

import { AppendContext } from "./append/queue.js";
import { toBase64 } from "./bytes.js";
import { create } from "./call.js";
import { Consumer } from "./consumer.js";
import { check } from "./errors.js";
import type { Headers } from "./http.js";
import { checkNames, type Names } from "./options.js";
import { closeWithProducers } from "./producer.js";
import { type CallOptions, type ClientOptions, parseOptions, signalOf } from "./settings.js";
import { Stream } from "./stream.js";
import { subscribe, SUBSCRIBE_OPTIONS, type SubscribeOptions, type Subscription } from "./subscription.js";
import { Transport } from "./transport.js";

export interface KeyOptions {
  /** 32 bytes, or their base64 text. The basin must have a `stream_cipher`, or appends fail. */
  encryptionKey?: string | Uint8Array;
}

const KEY_OPTIONS: Names<KeyOptions> = { encryptionKey: true };

/** A client of a Millrace server or cluster. While it is idle, it does not keep a process alive. */
export class Client {
  readonly #transport: Transport;
  readonly #appends: AppendContext;

  constructor(options: ClientOptions = {}) {
    this.#transport = new Transport(parseOptions(options));
    this.#appends = new AppendContext(this.#transport);
  }

  basin(name: string): Basin {
    return new Basin(this.#appends, name);
  }

  /**
   * Waits until the records of all producers are durable, and closes the connections. Other calls then fail with
   * `closed`. The wait ends when the retry time passes without progress, or when the signal is aborted.
   *
   * @throws {MillraceError} A producer has failed during the wait. The client is closed, so a retry cannot succeed.
   */
  close(options?: CallOptions): Promise<void> {
    const closed = closeWithProducers(this.#transport, signalOf(options));
    // The producer has logged its error, so a caller that does not wait must not get an unhandled rejection.
    closed.catch(() => {});
    return closed;
  }
}

/** A namespace of streams. Get one with `Client.basin`. */
export class Basin {
  readonly name: string;
  readonly #transport: Transport;
  readonly #appends: AppendContext;

  /** @internal */
  constructor(appends: AppendContext, name: string) {
    check(
      name && /^[a-z0-9-]+$/.test(name),
      `a basin's name has lowercase letters, digits and hyphens, unlike "${name}"`,
    );
    this.name = name;
    this.#transport = appends.transport;
    this.#appends = appends;
  }

  /**
   * Creates the basin, unless it exists. An existing basin keeps its configuration.
   *
   * @param config The fields of the HTTP API, such as `{ create_stream_on_append: true }`.
   */
  async ensure(config: object = {}, options?: CallOptions): Promise<void> {
    const body = JSON.stringify({ basin: this.name, config });
    return create(this.#transport, { path: "/basins", headers: {}, body }, signalOf(options));
  }

  /** Returns a handle. In Node, a new one is as cheap as a kept one. Only the appends of one handle are ordered. */
  stream(name: string, options: KeyOptions = {}): Stream {
    checkNames(options, KEY_OPTIONS);
    return new Stream(this.#appends, name, this.#headers(options));
  }

  consumer(name: string, options: KeyOptions = {}): Consumer {
    checkNames(options, KEY_OPTIONS);
    return new Consumer(this.#transport, name, this.#headers(options));
  }

  /** Follows the streams under a prefix. It delivers every record that is appended after this call has returned. */
  async subscribe(options: SubscribeOptions & KeyOptions = {}): Promise<Subscription> {
    checkNames(options, { ...SUBSCRIBE_OPTIONS, ...KEY_OPTIONS });
    return subscribe(this.#transport, this.#headers(options), options);
  }

  #headers({ encryptionKey }: KeyOptions): Headers {
    if (encryptionKey === undefined) return { "s2-basin": this.name };
    const key = typeof encryptionKey === "string" ? encryptionKey.trim() : toBase64(encryptionKey);
    check(/^[A-Za-z0-9+/]{43}=$/.test(key), "an encryption key must have 32 bytes, or be their base64 text");
    return { "s2-basin": this.name, "s2-encryption-key": key };
  }
}

// The client, and its handles of basins. Creating a handle sends no request.

import { AppendContext } from "./append/queue.js";
import { toBase64 } from "./bytes.js";
import { create } from "./call.js";
import { Consumer } from "./consumer.js";
import { check } from "./errors.js";
import type { Headers } from "./http.js";
import { type CallOptions, type ClientOptions, parseOptions } from "./settings.js";
import { Stream } from "./stream.js";
import { subscribe, type SubscribeOptions, type Subscription } from "./subscription.js";
import { Transport } from "./transport.js";

export interface KeyOptions {
  /** 32 bytes, or their base64 text. The basin must have a `stream_cipher`, or appends fail. */
  encryptionKey?: string | Uint8Array;
}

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

  /** Closes the connections. Calls in progress fail with `closed`, so close the producers first. */
  close(): void {
    this.#transport.close();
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
  ensure(config: object = {}, { signal }: CallOptions = {}): Promise<void> {
    const body = JSON.stringify({ basin: this.name, config });
    return create(this.#transport, { path: "/basins", headers: {}, body }, signal);
  }

  /** Returns a handle. In Node, a new one is as cheap as a kept one. Only the appends of one handle are ordered. */
  stream(name: string, options: KeyOptions = {}): Stream {
    return new Stream(this.#appends, name, this.#headers(options));
  }

  consumer(name: string, options: KeyOptions = {}): Consumer {
    return new Consumer(this.#transport, name, this.#headers(options));
  }

  /** Follows the streams under a prefix. It delivers every record that is appended after this call has returned. */
  async subscribe(options: SubscribeOptions & KeyOptions = {}): Promise<Subscription> {
    return subscribe(this.#transport, this.#headers(options), options);
  }

  #headers({ encryptionKey }: KeyOptions): Headers {
    if (encryptionKey === undefined) return { "s2-basin": this.name };
    const key = typeof encryptionKey === "string" ? encryptionKey.trim() : toBase64(encryptionKey);
    check(/^[A-Za-z0-9+/]{43}=$/.test(key), "an encryption key must have 32 bytes, or be their base64 text");
    return { "s2-basin": this.name, "s2-encryption-key": key };
  }
}

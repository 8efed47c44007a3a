// The client, and its handles of basins. Creating a handle sends no request.

import { encodeToken, type Scope, type TokenOptions } from "./access.js";
import { AppendContext } from "./append/queue.js";
import { toBase64 } from "./bytes.js";
import { query } from "./call.js";
import { type BasinConfig, decodeBasinDefaults, encodeBasinConfig } from "./config.js";
import { Consumer } from "./consumer.js";
import { check } from "./errors.js";
import { toJson } from "./fields.js";
import { checkGuarantees, isInObjectStorage, realClass } from "./guarantees.js";
import { type Headers, type Request, segment } from "./http.js";
import {
  type BasinInfo,
  type ConsumerInfo,
  decodeConsumer,
  decodeResource,
  list,
  type ListOptions,
  type StreamInfo,
} from "./listing.js";
import { change, ensure, remove } from "./management.js";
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

  /** Iterates over all basins under a prefix that the token may see. */
  basins(options: ListOptions = {}): AsyncGenerator<BasinInfo, void> {
    return list(this.#transport, { kind: "basins", headers: {}, decode: decodeResource }, options);
  }

  /**
   * Issues an access token, and returns its secret, which cannot be retrieved again. The scope cannot exceed the
   * client's own permissions.
   *
   * @throws {OutcomeUnknown} The token may exist. Revoke the ID, and issue it again.
   */
  async issueToken(id: string, scope: Scope, options: TokenOptions = {}): Promise<string> {
    const request: Request = {
      method: "POST",
      path: "/access-tokens",
      headers: {},
      body: encodeToken(id, scope, options),
    };
    const decode = (body: { access_token: string }) => body.access_token;
    return change(this.#transport, { ...request, signal: options.signal, decode });
  }

  /**
   * Revokes an access token, the tokens that it has issued and theirs, and ends their sessions. With `keepIssued`,
   * those tokens stay valid, as a rotation needs. An attempt with an unknown outcome is not repeated.
   */
  async revokeToken(id: string, options: CallOptions & { keepIssued?: boolean } = {}): Promise<void> {
    const { keepIssued, ...call } = options;
    const query = keepIssued ? "?keep_issued=true" : "";
    await remove(this.#transport, `/access-tokens/${segment(id)}${query}`, {}, signalOf(call));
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
   * If it exists, the token needs only one of the operations `create-basin`, `get-basin-config` and `list-streams`.
   *
   * @throws {MillraceError} The code is `resource_already_exists` if the basin has no cipher, or its new streams get a
   * shorter retention, a smaller size limit or a weaker storage class than `config` names. That comparison needs
   * `get-basin-config`.
   */
  async ensure(config: BasinConfig = {}, options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    const body = toJson({ basin: this.name, config: encodeBasinConfig(config) });
    const getConfig: Request = { method: "GET", path: `/basins/${this.name}`, headers: {} };
    const listStreams: Request = { method: "GET", path: "/streams?limit=1", headers: this.#headers({}) };
    if (await ensure(this.#transport, { path: "/basins", headers: {}, body }, [getConfig, listStreams], signal)) return;
    const requested = { ...config.defaultStreamConfig, streamCipher: config.streamCipher };
    await checkGuarantees(`basin ${this.name}`, requested, async () => {
      const existing = await query(this.#transport, { ...getConfig, signal, decode: decodeBasinDefaults });
      if (!isInObjectStorage(requested)) return existing;
      return { ...existing, storageClass: await realClass(this.#transport, existing.storageClass, signal) };
    });
  }

  /**
   * Starts deleting the basin with all its streams and consumers. Its name stays in use until that is complete.
   *
   * An attempt with an unknown outcome is not repeated, because it could delete a newer basin of this name.
   */
  async delete(options?: CallOptions): Promise<void> {
    const signal = signalOf(options);
    return remove(this.#transport, `/basins/${this.name}`, {}, signal);
  }

  /** Iterates over all streams under a prefix that the token may see. */
  streams(options: ListOptions = {}): AsyncGenerator<StreamInfo, void> {
    return list(this.#transport, { kind: "streams", headers: this.#headers({}), decode: decodeResource }, options);
  }

  /** Iterates over all consumers whose names start with a prefix, and that the token may see. */
  consumers(options: ListOptions = {}): AsyncGenerator<ConsumerInfo, void> {
    return list(this.#transport, { kind: "consumers", headers: this.#headers({}), decode: decodeConsumer }, options);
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

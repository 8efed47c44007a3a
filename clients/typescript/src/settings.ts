// The options of a client, and their defaults.

import type { Attempt } from "./attempt.js";
import { check } from "./errors.js";
import { checkNames, type Names } from "./options.js";

export interface ClientOptions {
  /**
   * The URL of a node or load balancer, or several, in an array or separated by commas. The client uses one until that
   * fails. The default is `S2_ACCOUNT_ENDPOINT`, or else `http://127.0.0.1:8080`.
   */
  endpoints?: string | readonly string[];
  /**
   * An access token or JWT, or a function that returns one. The function is called at first, and whenever the server
   * rejects its token. Its failure is retried, unless it throws `SignedOut`. The default is `S2_ACCESS_TOKEN`.
   */
  token?: string | (() => string | Promise<string>);
  /** Only for Node. A browser uses its own certificates. */
  tls?: TlsOptions;
  /** The milliseconds for which a failing call is retried. `Infinity` never gives up. The default is 30,000. */
  retryTimeMs?: number;
  /** The milliseconds without a response after which the client tries the next endpoint. The default is 1,000. */
  silenceTimeMs?: number;
  /** By default, warnings and recoveries go to `console.warn`. */
  logger?: Logger;
  /**
   * Gets each attempt when that has ended, for metrics and traces. It must not block, and what it throws is logged. In
   * Node, it sees the caller's values in each `AsyncLocalStorage`, except for the batches of producers.
   */
  onAttempt?: (attempt: Attempt) => void;
}

/** Each value is the text of a PEM file. */
export interface TlsOptions {
  /** The certificate of a private authority. It replaces the default authorities. */
  ca?: string;
  /** A client certificate. */
  cert?: string;
  /** The private key of the client certificate. */
  key?: string;
}

/** `console` is a logger. */
export interface Logger {
  warn(message: string): void;
  info(message: string): void;
  debug?(message: string): void;
}

export interface CallOptions {
  /** Makes the call fail with the code `aborted`. The error's `cause` is the signal's reason. */
  signal?: AbortSignal;
}

export const CALL_OPTIONS: Names<CallOptions> = { signal: true };
const CLIENT_OPTIONS: Names<ClientOptions> = {
  endpoints: true,
  token: true,
  tls: true,
  retryTimeMs: true,
  silenceTimeMs: true,
  logger: true,
  onAttempt: true,
};
const TLS_OPTIONS: Names<TlsOptions> = { ca: true, cert: true, key: true };

export interface Settings extends ClientOptions {
  endpoints: string[];
  retryTimeMs: number;
  silenceTimeMs: number;
  logger: Logger;
}

/** Returns the signal of a call that has no other option. */
export function signalOf(options: CallOptions = {}): AbortSignal | undefined {
  checkNames(options, CALL_OPTIONS);
  return options.signal;
}

export function parseOptions(options: ClientOptions): Settings {
  const isObject = typeof options === "object" && !Array.isArray(options) && !(options instanceof URL);
  check(isObject, 'Client takes options, such as { endpoints: "http://127.0.0.1:8080" }');
  const { tls, retryTimeMs = 30_000, silenceTimeMs = 1000, logger = { warn: log, info: log } } = options;
  checkNames(options, CLIENT_OPTIONS);
  if (tls) checkNames(tls, TLS_OPTIONS, "TLS option");
  const environment = globalThis.process?.env ?? {};
  const listed = options.endpoints ?? (environment.S2_ACCOUNT_ENDPOINT || "http://127.0.0.1:8080");
  const endpoints = (typeof listed === "string" ? listed.split(",") : listed).map(parseEndpoint);
  check(endpoints.length > 0, "the list of endpoints is empty");
  const isSecure = endpoints.every((endpoint) => endpoint.startsWith("https:"));
  check(isSecure || !tls, "TLS is configured, but an endpoint does not start with https://");
  const isPem = Object.values(tls ?? {}).every((text) => text === undefined || text.includes("-----BEGIN"));
  check(isPem, "each TLS option must be the text of a PEM file, not its path");
  check(retryTimeMs >= 0, "retryTimeMs must not be negative");
  check(silenceTimeMs >= 200 && Number.isFinite(silenceTimeMs), "silenceTimeMs must be at least 200, and finite");
  const { onAttempt } = options;
  check(onAttempt === undefined || typeof onAttempt === "function", "onAttempt must be a function");
  const token = options.token ?? environment.S2_ACCESS_TOKEN;
  return { endpoints, token, tls, retryTimeMs, silenceTimeMs, logger, onAttempt };
}

function parseEndpoint(text: string): string {
  const url = text.trim().replace(/\/+$/, "");
  const isValid = /^https?:\/\/[^?#@]+$/.test(url) && URL.canParse(url);
  check(isValid, `an endpoint must be a URL such as http://127.0.0.1:8080, not "${text}"`);
  return url;
}

function log(message: string): void {
  console.warn(`millrace: ${message}`);
}

// The HTTP library of the platform: `fetch` in browsers, and `node:http` in Node.
//
// Node's `fetch` can neither trust a private authority nor drop its idle connections without a further package.

import type { Agent, ClientRequest } from "node:http";
import type { TLSSocket } from "node:tls";
import { AttemptError, check, describe } from "./errors.js";
import type { TlsOptions } from "./settings.js";
import { onAbort } from "./waiting.js";

export const IS_NODE = typeof globalThis.process?.getBuiltinModule === "function";

const API_ROOT = "/v1";
const IDLE_CONNECTION_MS = 15_000;

export type Headers = Readonly<Record<string, string>>;

export interface Request {
  method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE";
  /** The default is `/v1`. */
  root?: string;
  /** Follows `root`, with the query. It is already percent-encoded. */
  path: string;
  headers: Headers;
  body?: string;
}

export interface Response {
  status: number;
  header(name: string): string | undefined;
  /** Returns the next part of the body. */
  read(): Promise<{ done?: boolean; value?: string }>;
}

/** A node or load balancer. Its requests and responses fail only with `AttemptError`. */
export interface Endpoint {
  readonly url: string;
  send(request: Request, signal: AbortSignal): Promise<Response>;
  closeIdleConnections?(): void;
}

export function createEndpoint(url: string, tls?: TlsOptions): Endpoint {
  check(IS_NODE || !tls, "the option tls needs Node.js; a browser uses its own certificates");
  return IS_NODE ? new NodeEndpoint(url, tls) : new FetchEndpoint(url);
}

/** Reads a response without records. More than 1 MiB is cut off, because no Millrace server sends that. */
export async function readBody(response: Response): Promise<string> {
  let body = "";
  while (body.length < 1 << 20) {
    const { done, value } = await response.read();
    if (done) break;
    body += value;
  }
  return body;
}

/** Decodes the error of a request, or of one of its entries. */
export function parseRejection(body: string, status: number, retryAfterMs?: string | number): AttemptError {
  const error = AttemptError.parse(body, status);
  error.retryAfterMs = Math.max(0, Number(retryAfterMs) || 0);
  // A browser silently repeats a request whose connection breaks, so this can be the response to a second attempt.
  // The first one may have succeeded, unless the request itself is invalid.
  error.mayHaveEffect ||= !IS_NODE && status !== 400 && status !== 422;
  return error;
}

/** Encodes a name as one segment of a path. */
export function segment(name: string): string {
  check(name && name !== "." && name !== "..", `a stream, consumer or token cannot have the name "${name}"`);
  return encodeURIComponent(name);
}

class FetchEndpoint implements Endpoint {
  constructor(readonly url: string) {}

  async send({ root = API_ROOT, path, ...request }: Request, signal: AbortSignal): Promise<Response> {
    const fail = (cause: unknown) => Promise.reject(transportError(this.url, cause));
    // The cache would make a read wait for an identical one in another tab.
    const cache = request.method === "GET" ? "no-store" : "default";
    const response = await fetch(this.url + root + path, { ...request, signal, cache, redirect: "manual" }).catch(fail);
    const body = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    return {
      status: response.status,
      header: (name) => response.headers.get(name) ?? undefined,
      read: async () => body?.read().catch(fail) ?? { done: true },
    };
  }
}

class NodeEndpoint implements Endpoint {
  readonly #library;
  readonly #agent: Agent;

  constructor(
    readonly url: string,
    tls?: TlsOptions,
  ) {
    // Unlike an import, this is invisible to bundlers for browsers.
    this.#library = process.getBuiltinModule(url.startsWith("https:") ? "node:https" : "node:http");
    const secureContext = tls && process.getBuiltinModule("node:tls").createSecureContext(tls);
    const options = { keepAlive: true, timeout: IDLE_CONNECTION_MS, secureContext };
    this.#agent = new this.#library.Agent(options);
  }

  send({ method, root = API_ROOT, path, headers, body }: Request, signal: AbortSignal): Promise<Response> {
    return new Promise((resolve, reject) => {
      const request = this.#library.request(this.url + root + path, { method, headers, agent: this.#agent });
      request.on("error", (error) => reject(this.#classify(request, error)));
      request.on("response", (response) => {
        const parts = response.setEncoding("utf8")[Symbol.asyncIterator]();
        resolve({
          status: response.statusCode ?? 0,
          header: (name) => response.headers[name]?.toString(),
          read: () => parts.next().catch((cause) => Promise.reject(transportError(this.url, cause))),
        });
      });
      request.end(body);
      const unlink = onAbort(signal, () => request.destroy());
      request.on("close", unlink);
    });
  }

  closeIdleConnections(): void {
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
  }

  #classify(request: ClientRequest, error: NodeJS.ErrnoException): AttemptError {
    // With NODE_TLS_REJECT_UNAUTHORIZED=0, a socket that has carried the request has this code too.
    const certificateCode: unknown = (request.socket as TLSSocket | null)?.authorizationError;
    if (certificateCode && certificateCode === error.code) {
      const advice = "for a private authority, give its certificate as tls.ca";
      return new AttemptError("certificate", `cannot trust ${this.url}: ${error.message}; ${advice}`, error);
    }
    // A name with several addresses has an error for each.
    const first: NodeJS.ErrnoException = error instanceof AggregateError ? error.errors[0] : error;
    if (first.syscall === "connect" || first.syscall === "getaddrinfo") {
      return new AttemptError("connect", `cannot connect to ${this.url}: ${first.message}`, error);
    }
    return transportError(this.url, error);
  }
}

function transportError(url: string, cause: unknown): AttemptError {
  return new AttemptError("transport", `the connection to ${url} has failed: ${describe(cause)}`, cause);
}

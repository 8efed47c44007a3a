// What the calls of one client share: the choice of an endpoint, the access token, and the limit on requests.

import { AttemptError, describe } from "./errors.js";
import { createEndpoint, type Endpoint, IS_NODE, readBody, type Request, type Response } from "./http.js";
import type { Settings } from "./settings.js";
import { abortable, Semaphore, within } from "./waiting.js";

/** Further requests wait here. In a browser's own queue, they would look like requests to a silent node. */
const REQUESTS_MAX = IS_NODE ? 256 : 6;
const TOKEN_TIMEOUT_MS = 30_000;
/** The time for which a silent endpoint is the last choice. The errors of an election would lead back to it. */
const AVOIDANCE_MS = 5000;

/** Where and as whom one attempt is sent. */
export interface Route {
  endpoint: Endpoint;
  token?: string;
}

export class Transport {
  readonly #closing = new AbortController();
  readonly closed = this.#closing.signal;
  readonly requestSlots = new Semaphore(REQUESTS_MAX);
  warnedAt = -Infinity;
  preferred: Endpoint;
  readonly #endpoints: Endpoint[];
  readonly #avoidedUntil = new Map<Endpoint, number>();
  #token?: string;
  #tokenFetch?: Promise<string>;

  constructor(readonly settings: Settings) {
    this.#endpoints = settings.endpoints.map((url) => createEndpoint(url, settings.tls));
    this.preferred = this.#endpoints[0]!;
  }

  /** Waits for a token, and then chooses the endpoint. */
  async route(signal: AbortSignal): Promise<Route> {
    const token = await abortable(this.#currentToken(), signal);
    if (token && /[^ -~]/.test(token)) throw new AttemptError("invalid", "the token must be one line of ASCII text");
    return { token, endpoint: this.preferred };
  }

  /** Sends a request once, and returns its response if that is successful. */
  async send({ endpoint, token }: Route, request: Request, signal: AbortSignal): Promise<Response> {
    const headers: Record<string, string> = { ...request.headers, "s2-format": "base64" };
    if (token) headers.authorization = `Bearer ${token}`;
    if (request.body) headers["content-type"] = "application/json";
    const response = await endpoint.send({ ...request, headers }, signal);
    if (response.status >= 200 && response.status < 300) return response;
    const error = AttemptError.parse(await readBody(response), response.status);
    error.retryAfterMs = Math.max(0, Number(response.header("retry-after-ms")) || 0);
    // A browser silently repeats a request whose connection breaks, so this can be the response to a second attempt.
    // The first one may have succeeded, unless the request itself is invalid.
    error.mayHaveEffect ||= !IS_NODE && response.status !== 400 && response.status !== 422;
    throw error;
  }

  /** Makes later attempts avoid the token or the endpoint, if `error` can be its fault. */
  report({ endpoint, token }: Route, error: AttemptError): void {
    if (error.code === "authn" && token === this.#token) this.#token = undefined;
    if (!error.isRetryable || error.code === "rate_limited") return;
    if (this.preferred === endpoint) this.preferred = this.#nextEndpoint(error);
    if (error.code !== "timeout") return;
    this.#avoidedUntil.set(endpoint, performance.now() + AVOIDANCE_MS);
    // Behind a load balancer, many of the idle connections can lead to the same silent node.
    endpoint.closeIdleConnections?.();
  }

  close(): void {
    this.#closing.abort(new AttemptError("closed", "the client is closed"));
    for (const endpoint of this.#endpoints) endpoint.closeIdleConnections?.();
  }

  /** If all others are avoided, the client leaves the preferred endpoint only if that does not respond either. */
  #nextEndpoint(error: AttemptError): Endpoint {
    const index = this.#endpoints.indexOf(this.preferred);
    const others = [...this.#endpoints.slice(index + 1), ...this.#endpoints.slice(0, index)];
    const fallback = error.body.code ? this.preferred : (others[0] ?? this.preferred);
    return others.find((each) => (this.#avoidedUntil.get(each) ?? 0) <= performance.now()) ?? fallback;
  }

  /** Concurrent attempts share one call of the token source. */
  async #currentToken(): Promise<string | undefined> {
    const source = this.settings.token;
    if (typeof source !== "function") return source?.trim();
    if (this.#token) return this.#token;
    this.#tokenFetch ??= this.#fetchToken(source).finally(() => (this.#tokenFetch = undefined));
    return this.#tokenFetch;
  }

  async #fetchToken(source: () => string | Promise<string>): Promise<string> {
    try {
      const token = await within(Promise.resolve(source()), TOKEN_TIMEOUT_MS, this.closed);
      if (typeof token !== "string" || /[^ -~]/.test(token.trim())) throw new Error("it has not returned a token");
      this.#token = token.trim();
      return this.#token;
    } catch (cause) {
      throw new AttemptError("token_source", `the token source has failed: ${describe(cause)}`, cause);
    }
  }
}

// What the calls of one client share: the choice of an endpoint, the access token, and the limit on requests.

import { Admission } from "./admission.js";
import { AttemptError, describe, SignedOut } from "./errors.js";
import {
  createEndpoint,
  type Endpoint,
  IS_NODE,
  parseRejection,
  readBody,
  type Request,
  type Response,
} from "./http.js";
import type { Settings } from "./settings.js";
import { abortable, Semaphore, within } from "./waiting.js";

/** Further requests wait here. In a browser's own queue, they would look like requests to a silent node. */
export const REQUESTS_MAX = IS_NODE ? 256 : 6;
/** Has the version in package.json. */
const USER_AGENT = "millrace-typescript/0.9.0";
/** Chromium does not let a page set `user-agent`. gRPC-Web uses the same substitute. */
const USER_AGENT_HEADER = IS_NODE ? "user-agent" : "x-user-agent";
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
  readonly admission: Admission;
  readonly endpoints: readonly Endpoint[];
  /** True once the producers accept no more records. */
  isClosing = false;
  warnedAt = -Infinity;
  /** Increases whenever the token may change. */
  tokenGeneration = 0;
  /** When an entry of a multiplexed append last succeeded at each endpoint. */
  readonly servedAt = new Map<Endpoint, number>();
  /** Where such an entry last failed. */
  failedEndpoint: Endpoint;
  #preferred: Endpoint;
  readonly #avoidedUntil = new Map<Endpoint, number>();
  #token?: string;
  #tokenFetch?: Promise<string>;

  constructor(readonly settings: Settings) {
    this.admission = new Admission(settings.silenceTimeMs);
    this.endpoints = settings.endpoints.map((url) => createEndpoint(url, settings.tls));
    this.#preferred = this.endpoints[0]!;
    this.failedEndpoint = this.#preferred;
  }

  /** Waits for a token. The default endpoint is the one that is then preferred. */
  async route(signal: AbortSignal, endpoint?: Endpoint): Promise<Route> {
    const token = await abortable(this.#currentToken(), signal);
    if (token && /[^ -~]/.test(token)) throw new AttemptError("invalid", "the token must be one line of ASCII text");
    return { token, endpoint: endpoint ?? this.#preferred };
  }

  /** Sends a request once, and returns its response if that is successful. */
  async send({ endpoint, token }: Route, request: Request, signal: AbortSignal): Promise<Response> {
    const headers: Record<string, string> = { ...request.headers, "s2-format": "base64" };
    headers[USER_AGENT_HEADER] = USER_AGENT;
    if (token) headers.authorization = `Bearer ${token}`;
    if (request.body) headers["content-type"] = "application/json";
    const response = await endpoint.send({ ...request, headers }, signal);
    if (response.status >= 200 && response.status < 300) return response;
    throw parseRejection(await readBody(response), response.status, response.header("retry-after-ms"));
  }

  /** Moves to the endpoint that has won a hedged call, unless the preferred one serves other calls. */
  prefer(endpoint: Endpoint): void {
    if (!this.#isServing(this.#preferred)) this.#preferred = endpoint;
  }

  /** Makes later attempts avoid the token or the endpoint, if `error` can be its fault. */
  report({ endpoint, token }: Route, error: AttemptError): void {
    if (error.code === "authn" && token === this.#token) {
      this.#token = undefined;
      this.tokenGeneration++;
    }
    if (!error.mayBeFaultOfNode) return;
    if (this.#preferred === endpoint) this.#preferred = this.#endpointAfter(endpoint, error);
    if (error.code !== "timeout") return;
    this.#avoidedUntil.set(endpoint, performance.now() + AVOIDANCE_MS);
    // Behind a load balancer, many of the idle connections can lead to the same silent node.
    endpoint.closeIdleConnections?.();
  }

  /**
   * Like `report`, but the client stays with a node that serves other entries, and only this entry moves on.
   *
   * Returns the endpoint for the entry's next attempt, unless that is the preferred one.
   */
  reportEntry(route: Route, error: AttemptError): Endpoint | undefined {
    this.failedEndpoint = route.endpoint;
    if (!error.mayBeFaultOfNode || !this.#isServing(route.endpoint)) this.report(route, error);
    else if (error.code === "timeout") route.endpoint.closeIdleConnections?.();
    if (!error.mayBeFaultOfNode || !this.#isServing(this.#preferred)) return undefined;
    const endpoint = this.#endpointAfter(route.endpoint, error);
    return endpoint === this.#preferred ? undefined : endpoint;
  }

  close(): void {
    this.#closing.abort(new AttemptError("closed", "the client is closed"));
    for (const endpoint of this.endpoints) endpoint.closeIdleConnections?.();
  }

  #isServing(endpoint: Endpoint): boolean {
    return performance.now() - (this.servedAt.get(endpoint) ?? -Infinity) < this.settings.silenceTimeMs / 2;
  }

  /** If all others are avoided, the client leaves the failed endpoint only if that does not respond either. */
  #endpointAfter(failed: Endpoint, error: AttemptError): Endpoint {
    const index = this.endpoints.indexOf(failed);
    const others = [...this.endpoints.slice(index + 1), ...this.endpoints.slice(0, index)];
    const fallback = error.body.code ? failed : (others[0] ?? failed);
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
      if (cause instanceof SignedOut) throw new AttemptError(cause.code, cause.message, cause);
      throw new AttemptError("token_source", `the token source has failed: ${describe(cause)}`, cause);
    }
  }
}

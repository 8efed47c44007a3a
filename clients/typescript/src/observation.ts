// Reports attempts to the application's hook, and names what a timeout was waiting for.
//
// Without a hook, there is no `Observer`, so no clock is read and no context is captured.

import type { Attempt } from "./attempt.js";
import { AttemptError, describe } from "./errors.js";
import { type Endpoint, IS_NODE, type Request } from "./http.js";
import type { Settings } from "./settings.js";

/** By the method and the path, in which a star stands for a name. */
const OPERATIONS: Record<string, string> = {
  "GET basins": "ListBasins",
  "POST basins": "CreateBasin",
  "GET basins/*": "GetBasin",
  "DELETE basins/*": "DeleteBasin",
  "GET streams": "ListStreams",
  "POST streams": "CreateStream",
  "GET streams/*": "GetStream",
  "PATCH streams/*": "ReconfigureStream",
  "DELETE streams/*": "DeleteStream",
  "GET streams/*/description": "DescribeStream",
  "POST streams/*/locate": "Locate",
  "GET streams/*/records": "ReadSession",
  "GET streams/*/records/tail": "CheckTail",
  "POST streams/*/lease": "AcquireLease",
  "PUT streams/*/lease": "RenewLease",
  "DELETE streams/*/lease": "ReleaseLease",
  "GET streams/*/lease": "GetLease",
  "POST streams/*/epoch/clear": "ClearEpoch",
  "GET consumers": "ListConsumers",
  "POST consumers": "CreateConsumer",
  "GET consumers/*": "GetConsumer",
  "DELETE consumers/*": "DeleteConsumer",
  "POST consumers/*/seek": "SeekConsumer",
  "POST consumers/*/commit": "Commit",
  "GET subscription": "Subscribe",
  "POST access-tokens": "IssueAccessToken",
  "DELETE access-tokens/*": "RevokeAccessToken",
  "GET locations": "ListLocations",
  "GET admin/*": "Ping",
  "GET health": "Ping",
};
const AWAITED: Record<string, string> = {
  Append: "the acknowledgement of an append",
  Locate: "the location of a stream",
  ReadSession: "records",
  Subscribe: "events",
};

/** Runs a function with the values that each `AsyncLocalStorage` had at some earlier time. */
export type Context = (run: () => void) => void;

/** Returns the current context. A browser has none. */
export function captureContext(): Context {
  return IS_NODE ? process.getBuiltinModule("node:async_hooks").AsyncLocalStorage.snapshot() : (run) => run();
}

/** The context of work that belongs to no caller. */
export const BACKGROUND = captureContext();

/** Returns the name of the gRPC method that corresponds to a request. */
export function operationOf(request: Pick<Request, "method" | "path">): string {
  const segments = segmentsOf(request.path).map((segment, index) => (index === 1 ? "*" : segment));
  const route = `${request.method} ${segments.join("/")}`;
  return OPERATIONS[route] ?? route;
}

export function silenceError({ url }: Endpoint, timeoutMs: number, operation: string): AttemptError {
  const awaited = AWAITED[operation] ?? `the response to ${operation}`;
  const reason = `the node has sent nothing for ${Math.round(timeoutMs)} ms`;
  return new AttemptError("timeout", `${reason}; the client was waiting for ${awaited} from ${url}`);
}

/** What the attempts of one operation have in common. */
export interface Observer extends Pick<Attempt, "operation" | "basin" | "stream"> {
  settings: Settings;
  context: Context;
  /** If true, failures are reported as having no effect. */
  isReadOnly: boolean;
}

/** An attempt in progress. */
export class Observation {
  readonly #startMs = Date.now();
  readonly #startedAt = performance.now();
  #sent?: { endpoint: Endpoint; at: number };

  constructor(private readonly observer: Observer) {}

  /** Records that the attempt leaves the queue. */
  send(endpoint: Endpoint): void {
    this.#sent = { endpoint, at: performance.now() };
  }

  /** Ends an attempt whose result the client no longer awaits. */
  abandon(): void {
    const openMs = this.#sent ? performance.now() - this.#sent.at : 0;
    if (this.#sent && openMs >= this.observer.settings.silenceTimeMs) {
      this.end(silenceError(this.#sent.endpoint, openMs, this.observer.operation));
    } else {
      this.end(new AttemptError("aborted", "the client has stopped waiting for the attempt"));
    }
  }

  end(error?: AttemptError): void {
    const { settings, context, operation, basin, stream, isReadOnly } = this.observer;
    const now = performance.now();
    const canHaveEffect = this.#sent !== undefined && !isReadOnly;
    const attempt: Attempt = {
      operation,
      basin,
      stream,
      node: this.#sent && addressOf(this.#sent.endpoint),
      startMs: this.#startMs,
      durationMs: now - this.#startedAt,
      queueTimeMs: (this.#sent?.at ?? now) - this.#startedAt,
      error: error?.final(canHaveEffect && (error.mayHaveEffect || error.code === "aborted")),
    };
    try {
      context(() => settings.onAttempt?.(attempt));
    } catch (thrown) {
      // The attempts of other callers can be in the same request.
      settings.logger.warn(`the hook onAttempt has failed: ${describe(thrown)}`);
    }
  }
}

/** Starts to observe a request that is about to be sent. A probe is not the application's request. */
export function observeRequest(settings: Settings, request: Request, endpoint: Endpoint): Observation | undefined {
  if (!settings.onAttempt) return undefined;
  const operation = operationOf(request);
  if (operation === "Ping") return undefined;
  const [collection, name] = segmentsOf(request.path);
  const stream = collection === "streams" && name ? decodeURIComponent(name) : undefined;
  const basin = stream && request.headers["s2-basin"];
  const isReadOnly = request.method === "GET" || operation === "Locate";
  const observation = new Observation({ settings, context: captureContext(), operation, basin, stream, isReadOnly });
  observation.send(endpoint);
  return observation;
}

function segmentsOf(path: string): string[] {
  return path.split("?")[0]!.split("/").slice(1);
}

function addressOf({ url }: Endpoint): string {
  const { hostname, port, protocol } = new URL(url);
  return `${hostname}:${port || (protocol === "https:" ? 443 : 80)}`;
}

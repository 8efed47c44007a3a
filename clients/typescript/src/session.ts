// Sessions of server-sent events, which end with an error when their node is silent.

import { createParser, type EventSourceMessage } from "eventsource-parser";
import { type Attempt, HedgedRequest, type RequestPlan } from "./call.js";
import { AttemptError, decoding } from "./errors.js";
import type { Headers, Response } from "./http.js";
import { operationOf, silenceError } from "./observation.js";
import { doubled, Retrier, TIMEOUT_MS_MAX } from "./retry.js";
import type { Route, Transport } from "./transport.js";
import { onAbort, throwIfAborted, within } from "./waiting.js";

const KEEPALIVE_MS_MAX = 60_000;
/** Far more than the JSON of the largest batch. */
const EVENT_BYTES_MAX = 64 << 20;

export type Query = Record<string, string | number | boolean | undefined>;

/** An event whose name selects the type of its data in `Types`. */
export type ServerEvent<Types> = {
  [Name in keyof Types]: { name: Name; data: Types[Name]; bytes: number };
}[keyof Types];

interface SessionPlan {
  path: string;
  headers: Headers;
  retryTimeMs?: number;
  /** The shortest timeout of a session that has delivered an event. */
  idleTimeoutMsMin?: number;
}

/** Opens one session after another for a reader or a subscription, and keeps their timeout and backoff. */
export class Sessions<Types> {
  readonly retrier: Retrier;
  /** The ID of the stream that the last session has read. */
  streamId?: string;
  /** It is 0 until the first event. */
  #idleTimeoutMsMin = 0;
  #timeoutMs: number;
  #timedOutAt = 0;

  constructor(
    private readonly transport: Transport,
    private readonly plan: SessionPlan,
  ) {
    this.retrier = new Retrier(transport, plan.retryTimeMs);
    this.#timeoutMs = transport.settings.silenceTimeMs;
  }

  /** Yields the events of a new session until the server completes it. Throws `AttemptError` otherwise. */
  async *events(query: Query, signal: AbortSignal): AsyncGenerator<ServerEvent<Types>, void> {
    const { route, scope, response } = await this.#open(query, signal);
    this.streamId = response.header("millrace-stream-id");
    const unlink = onAbort(signal, () => scope.end());
    try {
      for await (const { event, data } of this.#parse(route, response, signal)) {
        throwIfAborted(signal);
        if (data === "[DONE]") return;
        if (event === "error") throw AttemptError.parse(data);
        this.retrier.recordProgress();
        this.#idleTimeoutMsMin = this.plan.idleTimeoutMsMin ?? 0;
        if (performance.now() - this.#timedOutAt > TIMEOUT_MS_MAX) {
          this.#timeoutMs = this.transport.settings.silenceTimeMs;
        }
        yield { name: event, data: decoding(() => JSON.parse(data)), bytes: data.length } as ServerEvent<Types>;
      }
      throw new AttemptError("transport", `${route.endpoint.url} has closed the session`);
    } catch (caught) {
      this.transport.report(route, AttemptError.from(caught));
      throw caught;
    } finally {
      unlink();
      scope.end();
    }
  }

  /** The server sends nothing until its first read has finished, which can take seconds for records in the tier. */
  #open(query: Query, signal: AbortSignal): Promise<Attempt & { response: Response }> {
    const keepaliveMs = Math.min(Math.floor(this.transport.settings.silenceTimeMs / 2), KEEPALIVE_MS_MAX);
    let path = `${this.plan.path}?keepalive_ms=${keepaliveMs}`;
    for (const [name, value] of Object.entries(query)) {
      if (value !== undefined) path += `&${name}=${encodeURIComponent(value)}`;
    }
    const headers = { ...this.plan.headers, accept: "text/event-stream" };
    // A second attempt of a member would replace the session of the first, or join as another member.
    const openMax = query.consumer ? 1 : 2;
    // A member that waited behind many readers would lose its streams.
    const isUrgent = Boolean(query.consumer);
    const { admission } = this.transport;
    const plan: RequestPlan = { method: "GET", path, headers, signal, isUrgent, admission, openMax };
    const opening = new HedgedRequest(this.transport, plan, this.retrier, async (response, attempt) => {
      if (response.header("content-type")?.startsWith("text/event-stream")) return { ...attempt, response };
      const { url } = attempt.route.endpoint;
      throw new AttemptError("invalid_response", `${url} is not a Millrace server; check the endpoint`);
    });
    return opening.run();
  }

  async *#parse(route: Route, response: Response, signal: AbortSignal): AsyncGenerator<EventSourceMessage, void> {
    const messages: EventSourceMessage[] = [];
    const parser = createParser({
      maxBufferSize: EVENT_BYTES_MAX,
      onEvent: (message) => messages.push(message),
      onError: (error) => {
        if (error.type === "max-buffer-size-exceeded") throw error;
      },
    });
    for (;;) {
      const { done, value = "" } = await this.#watch(route, response.read(), signal);
      if (done) return;
      decoding(() => parser.feed(value));
      yield* messages.splice(0);
    }
  }

  /** The timeout runs only while the caller waits, and any byte restarts it. */
  async #watch<T extends object>(route: Route, input: Promise<T>, signal: AbortSignal): Promise<T> {
    const timeoutMs = Math.max(this.#timeoutMs, this.#idleTimeoutMsMin);
    const result = await within(input, timeoutMs, signal);
    if (result) return result;
    this.#timeoutMs = doubled(timeoutMs);
    this.#timedOutAt = performance.now();
    throw silenceError(route.endpoint, timeoutMs, operationOf({ method: "GET", path: this.plan.path }));
  }
}

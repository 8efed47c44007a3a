// An unnamed subscription (docs/concepts/subscriptions.md).

import { AttemptError, decoding, MillraceError } from "./errors.js";
import type { Headers } from "./http.js";
import type { Names } from "./options.js";
import { decodeEvent, type SubscriptionEvent } from "./records.js";
import { type ServerEvent, Sessions } from "./session.js";
import type { CallOptions } from "./settings.js";
import type { Transport } from "./transport.js";
import { Scope } from "./waiting.js";
import type { SubscriptionEvents } from "./wire.js";

/** A timeout ends a subscription that has started, so it is longer than that of a reader. */
const IDLE_TIMEOUT_MS_MIN = 10_000;

export interface SubscribeOptions extends CallOptions {
  /** The default matches all streams. */
  prefix?: string;
  /** Also return the records that fence or trim a stream. */
  includeCommands?: boolean;
  /** Deliver a `trimmed` event for records that were removed before their delivery, instead of `records_removed`. */
  acceptGaps?: boolean;
}

export const SUBSCRIBE_OPTIONS: Names<SubscribeOptions> = {
  prefix: true,
  includeCommands: true,
  acceptGaps: true,
  signal: true,
};

/** The events of many streams. It cannot resume, so it fails with `subscription_lost` when its connection does. */
export interface Subscription extends AsyncIterableIterator<SubscriptionEvent> {
  /** Ends the iteration and the session. Leaving a `for await` loop does that too. */
  close(): void;
}

export async function subscribe(
  transport: Transport,
  headers: Headers,
  options: SubscribeOptions,
): Promise<Subscription> {
  const plan = { path: "/subscription", headers, idleTimeoutMsMin: IDLE_TIMEOUT_MS_MIN };
  const sessions = new Sessions<SubscriptionEvents>(transport, plan);
  const query = { prefix: options.prefix ?? "", include_commands: options.includeCommands };
  const scope = new Scope(transport.closed, options.signal);
  try {
    for (;;) {
      const events = sessions.events(query, scope.signal);
      // The first ping shows that the subscription has started.
      const first = await events.next().catch(AttemptError.from);
      if (!(first instanceof AttemptError)) {
        return Object.assign(deliver(events, scope, options), { close: () => scope.end() });
      }
      if (!(await sessions.retrier.retry(first, scope.signal))) throw first;
    }
  } catch (caught) {
    scope.end();
    throw AttemptError.from(caught).final();
  }
}

async function* deliver(
  events: AsyncIterable<ServerEvent<SubscriptionEvents>>,
  scope: Scope,
  { acceptGaps }: SubscribeOptions,
): AsyncGenerator<SubscriptionEvent, void> {
  try {
    for await (const event of events) {
      const decoded = decoding(() => decodeEvent(event));
      if (decoded?.type === "trimmed" && !acceptGaps) {
        const records = `records ${decoded.start} to ${decoded.end - 1} of stream ${JSON.stringify(decoded.stream)}`;
        throw new AttemptError("records_removed", `${records} were trimmed, have expired or are lost`);
      }
      if (decoded) yield decoded;
    }
    throw new AttemptError("transport", "the session has ended");
  } catch (caught) {
    if (scope.hasEnded) return;
    const error = AttemptError.from(caught);
    if (!error.isRetryable) throw error.final();
    throw new MillraceError("subscription_lost", `${error.message}; only a named consumer can resume without a gap`);
  } finally {
    scope.end();
  }
}

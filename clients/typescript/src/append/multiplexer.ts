// Coalescing of appends: the attempts of one turn of the event loop share a request. There is no linger timer.
//
// Over HTTP/1.1, one unanswered entry occupies a whole connection. A Raft group therefore gets a further request or
// entry only while it occupies fewer than are free, so that stalled groups leave room for the others (Choudhury and
// Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches").
//
// The Raft group of a locate is not known yet, so its basin counts as its group. Stalled and healthy streams can be in
// one basin too. Once locates have a backlog, the newest is therefore sent first (adaptive LIFO). Only one that
// overtakes in this way gets the group's whole room, so a backlog leaves some for it.

import { AttemptError } from "../errors.js";
import { type Endpoint, IS_NODE } from "../http.js";
import { REQUESTS_MAX, type Route, type Transport } from "../transport.js";
import { Semaphore } from "../waiting.js";
import { Deque, type End } from "./deque.js";
import { type Attempt, Exchange } from "./exchange.js";

const REQUEST_ENTRIES_MAX = 1000;
/** Well below the usual limit of a proxy. A larger entry travels alone. */
const REQUEST_BYTES_MAX = 256 << 10;
const ENTRY_FRAMING_BYTES = 32;
/** Further entries wait here. In the server's queues, they would look like requests to a silent node. */
const UNANSWERED_MAX = 4096;
const REPEAT_REQUESTS_MAX = Math.ceil(REQUESTS_MAX / 4);
/** The time after which a queued locate counts as backlog. */
const BACKLOG_AGE_MS_MIN = 250;

/** An attempt has been queued for the whole retry time. */
export class Expired extends AttemptError {}

/** The multiplexers of a client. Repeats have their own, because a frozen node can occupy all other requests. */
export class Multiplexers {
  readonly main: Multiplexer;
  readonly #firsts = new Map<Endpoint | undefined, Multiplexer>();
  readonly #hedges = new Map<Endpoint | undefined, Multiplexer>();

  constructor(readonly transport: Transport) {
    this.main = new Multiplexer(transport, undefined, REQUESTS_MAX, transport.requestSlots);
    this.#firsts.set(undefined, this.main);
  }

  submit(attempt: Attempt, endpoint: Endpoint | undefined, isHedge: boolean): void {
    const all = isHedge ? this.#hedges : this.#firsts;
    if (!all.has(endpoint)) all.set(endpoint, new Multiplexer(this.transport, endpoint, REPEAT_REQUESTS_MAX));
    all.get(endpoint)!.submit(attempt);
  }

  /** Called when an entry gives up. Those that have waited behind it must not start a retry time of their own. */
  expireQueued(cause: AttemptError): void {
    const { retryTimeMs, silenceTimeMs } = this.transport.settings;
    const wait = "the append has waited for the retry time behind others that have failed";
    const error = new Expired("timeout", `${wait} at ${this.transport.failedEndpoint.url}: ${cause.message}`);
    for (const multiplexer of [...this.#firsts.values(), ...this.#hedges.values()]) {
      multiplexer.failQueued(error, performance.now() - Math.max(retryTimeMs, silenceTimeMs));
    }
  }
}

class Group {
  readonly queue = new Deque<Attempt>();
  readonly unansweredByExchange = new Map<Exchange, number>();
  unansweredCount = 0;

  constructor(readonly hasLocates: boolean) {}

  /** Returns true if the attempt at this end of the queue is a locate that has waited. */
  isBacklog(end: End): boolean {
    return this.hasLocates && performance.now() - this.queue.peek(end).queuedAt > BACKLOG_AGE_MS_MIN;
  }

  count(exchange: Exchange, change: 1 | -1): void {
    const count = (this.unansweredByExchange.get(exchange) ?? 0) + change;
    if (count > 0) this.unansweredByExchange.set(exchange, count);
    else this.unansweredByExchange.delete(exchange);
  }
}

/** Sends attempts to `endpoint`, or else to the preferred one. Each request takes one of `requestsMax` slots. */
class Multiplexer {
  readonly #groups = new Map<number, Group>();
  /** The groups with queued attempts, in the order of their turns. */
  readonly #waiting = new Set<Group>();
  #requestBytesMax = REQUEST_BYTES_MAX;
  #requestsCount = 0;
  #unansweredCount = 0;
  #isSending = false;

  constructor(
    private readonly transport: Transport,
    private readonly endpoint: Endpoint | undefined,
    private readonly requestsMax: number,
    private readonly slots = new Semaphore(requestsMax),
  ) {}

  submit(attempt: Attempt): void {
    const group = this.#groupOf(attempt);
    group.queue.push(attempt);
    this.#waiting.add(group);
    this.#wake();
  }

  failQueued(error: AttemptError, queuedBefore = Infinity): void {
    for (const group of this.#waiting) {
      while (group.queue.size > 0) {
        const attempt = group.queue.peek("oldest");
        if (attempt.queuedAt >= queuedBefore) break;
        this.#dequeue(group, "oldest");
        attempt.fail(error);
      }
    }
  }

  /** Returns true if the attempts occupy more than half of what one group can get. */
  isCrowded(): boolean {
    const hasManyRequests = this.#requestsCount > this.requestsMax / 4;
    return hasManyRequests || this.#unansweredCount > UNANSWERED_MAX / 4;
  }

  #groupOf({ caller }: Attempt): Group {
    if (!this.#groups.has(caller.group)) this.#groups.set(caller.group, new Group(caller.isLocate));
    return this.#groups.get(caller.group)!;
  }

  #dequeue(group: Group, end: End): void {
    group.queue.remove(end);
    if (group.queue.size === 0) this.#waiting.delete(group);
  }

  #wake(): void {
    if (this.#isSending || this.#waiting.size === 0) return;
    this.#isSending = true;
    // A browser delays the timers of a hidden page by a second or more.
    const schedule = IS_NODE ? setImmediate : queueMicrotask;
    schedule(() => void this.#sendQueued());
  }

  async #sendQueued(): Promise<void> {
    while ([...this.#waiting].some((group) => this.#hasRoom(group))) {
      await this.slots.acquire();
      try {
        const route = await this.transport.route(this.transport.closed, this.endpoint);
        void this.#send(route, this.#takeRequest()).finally(() => this.slots.release());
      } catch (caught) {
        this.slots.release();
        this.failQueued(caught instanceof AttemptError ? caught : new AttemptError("invalid", String(caught), caught));
      }
    }
    this.#isSending = false;
  }

  #hasRoom(group: Group): boolean {
    const isOvertaking = group.isBacklog("oldest") && !group.isBacklog("newest");
    const weight = group.hasLocates && !isOvertaking ? 2 : 1;
    const hasRequest = weight * group.unansweredByExchange.size < this.requestsMax - this.#requestsCount;
    return hasRequest && weight * group.unansweredCount < UNANSWERED_MAX - this.#unansweredCount;
  }

  /** Dequeues the attempts of one request. The group that has the first turn gets the last one next time. */
  #takeRequest(): Attempt[] {
    const attempts: Attempt[] = [];
    let freeBytes = this.#requestBytesMax;
    for (const group of [...this.#waiting]) {
      if (attempts.length === 0) {
        this.#waiting.delete(group);
        this.#waiting.add(group);
      }
      while (group.queue.size > 0 && this.#hasRoom(group)) {
        const end = group.isBacklog("oldest") ? "newest" : "oldest";
        const attempt = group.queue.peek(end);
        attempt.caller.beforeSend(attempt);
        if (attempt.isOpen) {
          const { travelsAlone, json } = attempt.caller;
          freeBytes -= travelsAlone ? REQUEST_BYTES_MAX : json.length + ENTRY_FRAMING_BYTES;
          if (attempts.length > 0 && (freeBytes < 0 || attempts.length === REQUEST_ENTRIES_MAX)) return attempts;
          attempts.push(attempt);
          group.unansweredCount++;
          this.#unansweredCount++;
        }
        this.#dequeue(group, end);
      }
    }
    return attempts;
  }

  async #send(route: Route, attempts: Attempt[]): Promise<void> {
    if (attempts.length === 0) return;
    const exchange = new Exchange(this.transport, route, this.#release);
    for (const attempt of attempts) this.#groupOf(attempt).count(exchange, 1);
    this.#requestsCount++;
    await exchange.run(attempts);
    this.#requestsCount--;
    if (exchange.isTooLarge) this.#requestBytesMax = Math.min(this.#requestBytesMax, exchange.sizeBytes / 2);
    this.#wake();
  }

  readonly #release = (attempt: Attempt): void => {
    const group = this.#groupOf(attempt);
    group.count(attempt.exchange!, -1);
    group.unansweredCount--;
    this.#unansweredCount--;
    this.#wake();
  };
}

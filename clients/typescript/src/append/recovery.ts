// The safe retry that an append with an unknown outcome offers.

import { AttemptError, MillraceError, OutcomeUnknown } from "../errors.js";
import type { Ack } from "../records.js";
import { type CallOptions, signalOf } from "../settings.js";
import { abortable } from "../waiting.js";
import type { BatchOptions } from "./conditions.js";
import type { Writer } from "./writer.js";

/**
 * Takes over a failed writer, its current batch, and any unsent batches after that one.
 *
 * All errors of these batches share it, so a repeated or concurrent retry stores nothing twice.
 */
export class Recovery {
  #running?: Promise<Ack>;
  #lastAck?: Ack;
  #storedCount = 0;

  constructor(
    private readonly writer: Writer,
    private readonly batches: string[][],
    private readonly conditions: BatchOptions,
  ) {
    // The hook now sees the context of the retry's caller.
    writer.context = undefined;
  }

  readonly retry = async (options?: CallOptions): Promise<Ack> => {
    const signal = signalOf(options);
    this.#running ??= this.#appendAll().finally(() => (this.#running = undefined));
    return waitForAppend(this.#running, signal);
  };

  async #appendAll(): Promise<Ack> {
    while (this.batches[0]) {
      this.#lastAck = await this.writer.append(this.batches[0], this.conditions).catch((error) => this.#fail(error));
      if (this.conditions.matchSeqNum !== undefined) this.conditions.matchSeqNum = this.#lastAck.end;
      this.#storedCount += this.batches.shift()!.length;
    }
    return this.#lastAck!;
  }

  #fail(error: unknown): never {
    if (error instanceof MillraceError && this.#storedCount > 0) {
      // After "no effect", the application would send the stored records again.
      const message = `${error.message}; the first ${this.#storedCount} records of the retry are stored`;
      error = new OutcomeUnknown(error.code, message, error);
    }
    if (error instanceof OutcomeUnknown) error.retry = this.retry;
    throw error;
  }
}

/** Waits for an append that has started. After an abort, it continues, and the error's retry first waits for it. */
export async function waitForAppend(append: Promise<Ack>, signal?: AbortSignal): Promise<Ack> {
  try {
    return await abortable(append, signal);
  } catch (caught) {
    const { code, message, cause } = AttemptError.from(caught);
    const error = new OutcomeUnknown(code, message, cause);
    error.retry = async (options) => {
      const signal = signalOf(options);
      return waitForAppend(append.catch(retryIfOffered), signal);
    };
    throw error;
  }
}

function retryIfOffered(error: unknown): Promise<Ack> {
  if (error instanceof OutcomeUnknown && error.retry) return error.retry();
  throw error;
}

// The check that a cluster knows idempotency keys, epochs and attempt IDs. Version 0.8.0 ignores these fields.

import { HedgedRequest, type RequestPlan } from "./call.js";
import { AttemptError, MillraceError } from "./errors.js";
import { readBody } from "./http.js";
import { Retrier } from "./retry.js";
import type { Transport } from "./transport.js";
import { abortable, Scope } from "./waiting.js";

const LEVEL_MIN = 5;
const HEALTH: RequestPlan = { method: "GET", root: "", path: "/health", headers: {}, isUrgent: true };

interface Check {
  scope: Scope;
  level: Promise<number>;
  callersCount: number;
}

/** Concurrent callers share one check. Only a sufficient level is remembered, because it never falls. */
export class FeatureLevel {
  #isSufficient = false;
  #check?: Check;

  constructor(private readonly transport: Transport) {}

  /** Throws a `MillraceError` if no node reports its health. */
  async isSufficient(signal?: AbortSignal): Promise<boolean> {
    if (this.#isSufficient) return true;
    const shared = (this.#check ??= this.#startCheck());
    shared.callersCount++;
    try {
      if ((await abortable(shared.level, signal)) >= LEVEL_MIN) this.#isSufficient = true;
      return this.#isSufficient;
    } catch (caught) {
      const error = AttemptError.from(caught).final();
      if (error.code === "invalid_response") {
        error.message += "; keys, epochs and leases need `GET /health`, so a proxy must forward it";
      }
      throw error;
    } finally {
      // A check without callers would keep Node running.
      if (--shared.callersCount === 0) {
        shared.scope.end();
        this.#check = undefined;
      }
    }
  }

  async require(signal?: AbortSignal): Promise<void> {
    if (await this.isSufficient(signal)) return;
    const need = `idempotency keys and epochs need feature level ${LEVEL_MIN}, which \`GET /health\` does not report`;
    const advice = "upgrade all nodes to Millrace 0.9.0 or newer, and run `millrace cluster finalize`";
    throw new MillraceError("invalid", `${need}; ${advice}`);
  }

  #startCheck(): Check {
    const scope = new Scope();
    return { scope, level: this.#readLevel(scope.signal), callersCount: 0 };
  }

  async #readLevel(signal: AbortSignal): Promise<number> {
    const retrier = new Retrier(this.transport);
    const request = new HedgedRequest(this.transport, { ...HEALTH, signal }, retrier, async (response) => {
      await readBody(response);
      return Number(response.header("millrace-feature-level") ?? 0);
    });
    const level = await request.run();
    retrier.recordProgress();
    return level;
  }
}

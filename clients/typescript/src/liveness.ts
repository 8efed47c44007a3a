// A failure detector for requests that cannot be hedged, and whose response can take long.

import { AttemptError } from "./errors.js";
import { readBody, type Request } from "./http.js";
import type { Route, Transport } from "./transport.js";
import { Scope, sleep, within } from "./waiting.js";

/** It needs no permission, disk or quorum, so a node that is only slow still responds. */
export const PROBE: Request = { method: "GET", path: "/admin/identity", headers: {} };

/**
 * Returns once the route's endpoint has not responded to a probe for the silence time, although another endpoint has.
 *
 * That witness shows that the fault is not in the client or its link. With one endpoint, only the signal ends the wait.
 */
export async function waitForSilence(transport: Transport, route: Route, signal: AbortSignal): Promise<undefined> {
  const { silenceTimeMs } = transport.settings;
  const others = transport.endpoints.filter(({ url }) => url !== route.endpoint.url);
  for (;;) {
    await sleep(others.length > 0 ? silenceTimeMs / 2 : Infinity, signal);
    const round = new Scope(signal);
    let hasWitness = false;
    for (const endpoint of others) {
      void responds(transport, { ...route, endpoint }, round.signal).then((result) => (hasWitness ||= result));
    }
    const result = await within(responds(transport, route, round.signal), silenceTimeMs).finally(() => round.end());
    if (result === undefined && hasWitness) return undefined;
  }
}

async function responds(transport: Transport, route: Route, signal: AbortSignal): Promise<boolean> {
  try {
    await readBody(await transport.send(route, PROBE, signal));
    return true;
  } catch (caught) {
    // A rejection is a response too.
    return caught instanceof AttemptError && caught.status !== 0 && !caught.isRetryable;
  }
}

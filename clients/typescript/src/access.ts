// The permissions and settings of access tokens (docs/guides/access.md).

import { check } from "./errors.js";
import { toJson } from "./fields.js";
import { checkNames } from "./options.js";
import type { CallOptions } from "./settings.js";

/** One name, or all names with a prefix. An empty prefix matches all names. */
export type Names = { exact: string } | { prefix: string };

/** The operations and resources that a token may use. */
export interface Scope {
  /** The names of the operations, such as `append` or `list-streams`. */
  ops: readonly string[];
  /** By default, there are none. */
  basins?: Names;
  /** The streams in those basins. By default, there are none. */
  streams?: Names;
  /** The named consumers in those basins. By default, they have the same names as the streams. */
  consumers?: Names;
  /** The tokens that the token may issue and revoke. By default, there are none. */
  accessTokens?: Names;
}

export interface TokenOptions extends CallOptions {
  /** By default, the token expires with the client's own. */
  expiresAt?: Date;
  /** If true, the server adds the scope's prefix to each stream name in the token's requests. */
  autoPrefixStreams?: boolean;
}

/** @internal */
export function encodeToken(id: string, scope: Scope, options: TokenOptions): string {
  checkNames(scope, { ops: true, basins: true, streams: true, consumers: true, accessTokens: true }, "scope field");
  checkNames(options, { expiresAt: true, autoPrefixStreams: true, signal: true });
  const { ops, basins, streams, consumers, accessTokens } = scope;
  const { expiresAt, autoPrefixStreams } = options;
  // An invalid date would become `null`, which means no expiry.
  check(expiresAt === undefined || expiresAt?.getTime?.() >= 0, "expiresAt must be a valid Date");
  return toJson({
    id,
    scope: { ops, basins, streams, consumers, access_tokens: accessTokens },
    expires_at: expiresAt,
    auto_prefix_streams: autoPrefixStreams,
  });
}

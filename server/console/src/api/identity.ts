// The user's permissions. The server enforces them; the console only disables what would be rejected.

import { createContext } from "preact";
import { useContext } from "preact/hooks";
import { parseJson } from "../lib/json";

export type NameSet = { exact: string } | { prefix: string } | null;

export const LEVELS = ["account", "basin", "stream"] as const;

export interface TokenInfo {
  id: string;
  expires_at: string | null;
  auto_prefix_streams: boolean;
  network_policy?: string;
  /** In a listing: the tokens whose revocation also revokes this one, nearest first. */
  issuers?: string[];
  /** In a listing: former issuers, which were revoked without this token. */
  revoked_issuers?: string[];
  /** In a listing: true if the token predates feature level 5. */
  issuer_unknown?: boolean;
  scope: {
    basins: NameSet;
    streams: NameSet;
    access_tokens: NameSet;
    op_groups: Record<(typeof LEVELS)[number], { read: boolean; write: boolean }>;
    ops: string[];
    /** The operations that S2 does not have. */
    extended_ops?: string[];
    groups?: NameSet;
    transactional_ids?: NameSet;
    consumers?: NameSet;
  };
}

/** Operations on resources. An absent set has no names. */
export interface Grant {
  ops: string[];
  basins?: NameSet;
  streams?: NameSet;
  groups?: NameSet;
  transactional_ids?: NameSet;
  principals?: NameSet;
  consumers?: NameSet;
}

export interface Identity {
  auth_required: boolean;
  version: string;
  kafka_basin: string | null;
  has_schema_registry?: boolean;
  operations: string[];
  /** Null without a credential. */
  principal: string | null;
  /** All of the user's permissions, including the token's scope. */
  grants?: Grant[];
  /** Null unless the credential is an access token. */
  token: TokenInfo | null;
}

/** The names that an operation applies to. */
export interface Target {
  basin?: string;
  stream?: string;
  /** Stands for all streams whose names start with it. */
  prefix?: string;
  consumer?: string;
  group?: string;
  principal?: string;
}

/** The server lists no more grants than this. */
const LISTED_GRANTS_MAX = 1000;

export const IDENTITY_REQUEST = { path: ["admin", "identity"] };
export const IdentityContext = createContext<Identity>(null!);

/** Parses a response. */
export function parseIdentity(text: string): Identity {
  return parseJson<Identity>(text);
}

export function useIdentity(): Identity {
  return useContext(IdentityContext);
}

/** Returns a function that checks whether the user may perform an operation. In doubt, the server decides. */
export function usePermissions(): (operation: string, target?: Target) => boolean {
  const { operations, principal, grants, token } = useIdentity();
  if (!principal || !grants || grants.length >= LISTED_GRANTS_MAX) return (operation) => operations.includes(operation);
  return (operation, target = {}) =>
    grants.some(
      (grant) =>
        grant.ops.includes(operation) &&
        includes(grant.basins, target.basin) &&
        (token?.auto_prefix_streams || includesPrefixable(grant, target)) &&
        includes(grant.groups, target.group) &&
        includes(grant.principals, target.principal),
    );
}

/** Checks the names to which a token can add its prefix. */
function includesPrefixable({ streams, consumers }: Grant, { stream, prefix, consumer }: Target): boolean {
  const hasPrefix = prefix === undefined || (!!streams && "prefix" in streams && prefix.startsWith(streams.prefix));
  return hasPrefix && includes(streams, stream) && includes(consumers, consumer);
}

function includes(set: NameSet | undefined, name: string | undefined): boolean {
  if (name === undefined) return true;
  return !!set && ("exact" in set ? name === set.exact : name.startsWith(set.prefix));
}

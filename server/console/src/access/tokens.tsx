// The list of access tokens.

import { Ban, KeyRound, Plus } from "lucide-preact";
import { LEVELS, useIdentity, usePermissions, type TokenInfo } from "../api/identity";
import { printable } from "../lib/format";
import { millrace } from "../lib/shell";
import { Action } from "../ui/button";
import { Empty, NotPermitted, Notice } from "../ui/feedback";
import { Age, Badge, Name, Page } from "../ui/layout";
import { Listing, useListPage } from "../ui/listing";
import type { Column } from "../ui/table";
import { IssueDialog } from "./issue";
import { Names } from "./name_sets";
import { RevokeDialog } from "./revoke";

export function TokensPage() {
  const identity = useIdentity();
  const canList = usePermissions()("list-access-tokens");
  const page = useListPage<TokenInfo>(canList && { path: ["access-tokens"] }, "access_tokens");
  const columns: Column<TokenInfo>[] = [
    {
      title: "ID",
      cell: ({ id, issuers }) => [
        <Name name={id} />,
        id === identity.token?.id && <small>Your token</small>,
        issuers?.[0] !== undefined && <small>Issued by {printable(issuers[0])}</small>,
      ],
    },
    { title: "Permissions", cell: (token) => <Permissions {...token.scope} /> },
    { title: "Basins", cell: ({ scope }) => <Names set={scope.basins} /> },
    {
      title: "Streams",
      cell: (token) => [
        <Names set={token.scope.streams} />,
        token.auto_prefix_streams && <small>Automatic prefix</small>,
        token.scope.consumers && (
          <small>
            Consumers: <Names set={token.scope.consumers} />
          </small>
        ),
        token.scope.groups && (
          <small>
            Consumer groups: <Names set={token.scope.groups} />
          </small>
        ),
        token.scope.transactional_ids && (
          <small>
            Transactional IDs: <Names set={token.scope.transactional_ids} />
          </small>
        ),
      ],
    },
    { title: "Tokens", cell: ({ scope }) => <Names set={scope.access_tokens} /> },
    { title: "Network", cell: (token) => <span class="nowrap">{token.network_policy?.split(".")[0] ?? "Any"}</span> },
    { title: "Expires", cell: (token) => <Expiry at={token.expires_at} /> },
    { title: "Actions", kind: "actions", cell: ({ id }) => <Revoke id={id} onDone={page.reload} /> },
  ];
  const issue = (close: () => void) => <IssueDialog close={close} onIssued={page.reload} />;
  const actions = (
    <Action kind="primary" icon={Plus} operation="issue-access-token" dialog={issue}>
      Issue token
    </Action>
  );
  const empty = (
    <Empty icon={KeyRound} title="No access tokens to show" command={millrace("token", "issue", "--help")}>
      This list has the tokens that you may see. Give each application its own, with only the permissions that it needs.
    </Empty>
  );
  return (
    <Page
      title="Access tokens"
      description="A token has the permissions of its scope, and the grants that are stored for its ID."
      actions={actions}
    >
      {!identity.auth_required && (
        <Notice tone="info">
          <span>
            This server does not require tokens, so a client without one has full access. Require them with{" "}
            <code>--auth required</code>.
          </span>
        </Notice>
      )}
      {canList ? (
        <Listing noun="tokens" page={page} columns={columns} nameOf={(token) => token.id} empty={empty} />
      ) : (
        <NotPermitted operation="list-access-tokens" />
      )}
    </Page>
  );
}

function Permissions({ op_groups, ops, extended_ops = [] }: TokenInfo["scope"]) {
  const groups = LEVELS.flatMap((level) => {
    const modes = (["read", "write"] as const).filter((mode) => op_groups[level][mode]);
    return modes.length > 0 ? [`${level}: ${modes.join(", ")}`] : [];
  });
  const hasAll = LEVELS.every((level) => op_groups[level].read && op_groups[level].write);
  const texts = hasAll ? extended_ops : [...groups, ...ops, ...extended_ops];
  return (
    <div class="chips">
      {hasAll ? <Badge tone="info">All S2 operations</Badge> : texts.length === 0 && "Only its grants"}
      {texts.map((text) => (
        <Badge>{text}</Badge>
      ))}
    </div>
  );
}

function Expiry({ at }: { at: string | null }) {
  if (!at) return <>Never</>;
  return Date.parse(at) <= Date.now() ? <Badge tone="warning">Expired</Badge> : <Age at={at} />;
}

function Revoke({ id, onDone }: { id: string; onDone: () => void }) {
  const dialog = (close: () => void) => <RevokeDialog id={id} close={close} onDone={onDone} />;
  const label = `Revoke ${printable(id)}`;
  return (
    <Action
      kind="quiet"
      icon={Ban}
      label={label}
      operation="revoke-access-token"
      target={{ principal: id }}
      dialog={dialog}
    />
  );
}

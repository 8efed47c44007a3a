// Grants: the permissions that are stored for a principal, in addition to the scope of its credential.

import { Plus, ShieldCheck, Trash2 } from "lucide-preact";
import { send, type ApiRequest } from "../api/http";
import { useIdentity, usePermissions, type Grant } from "../api/identity";
import { printable } from "../lib/format";
import { useLoad } from "../lib/load";
import { updateQuery, useParameter } from "../lib/router";
import { millrace } from "../lib/shell";
import { Action } from "../ui/button";
import { RequestDialog } from "../ui/dialog";
import { Await, Empty } from "../ui/feedback";
import { Checkbox, TextField, type FormValues } from "../ui/fields";
import { Badge, Name, Page, Tabs } from "../ui/layout";
import { PAGE_ROWS, Pager, REFRESH_MS, SearchBox } from "../ui/listing";
import { LongTable, Table, type Column } from "../ui/table";
import { toast } from "../ui/toast";
import { NameSetField, Names, nameSetOf } from "./name_sets";

interface StoredGrant {
  id: string;
  principal: string;
  label?: string;
  grant: Grant;
}

const RESOURCES = {
  basins: "Basins",
  streams: "Streams",
  consumers: "Named consumers",
  groups: "Consumer groups",
  transactional_ids: "Transactional IDs",
  principals: "Principals",
} as const;
const KINDS = Object.keys(RESOURCES) as (keyof typeof RESOURCES)[];

export function GrantsPage() {
  const canList = usePermissions()("list-grants");
  const [principal, after] = [useParameter("principal"), useParameter("after")];
  const request = { path: ["grants"], query: { principal, start_after: after, limit: PAGE_ROWS } };
  const load = (signal: AbortSignal) => send<GrantList>(request, signal);
  const loaded = useLoad(canList && load, [request], REFRESH_MS);
  const add = (close: () => void) => <AddDialog principal={principal} close={close} onDone={loaded.reload} />;
  const actions = (
    <Action kind="primary" icon={Plus} operation="alter-grants" dialog={add}>
      Add grant
    </Action>
  );
  const last = loaded.data?.has_more ? loaded.data.grants.at(-1) : undefined;
  const stored = (
    <div class="card">
      <div class="toolbar">
        <SearchBox parameter="principal" resets={["after"]} label="Exact name of a principal" />
        <Pager
          previousLabel="First"
          onPrevious={after ? () => updateQuery({ after: null }) : undefined}
          onNext={last && (() => updateQuery({ after: last.id }))}
        />
      </div>
      <Await loaded={loaded}>{({ grants }) => <StoredGrants grants={grants} reload={loaded.reload} />}</Await>
    </div>
  );
  const description = "A grant permits a principal some operations on some resources. Kafka ACLs are grants too.";
  return (
    <Page title="Grants" description={description} actions={actions}>
      <Tabs tabs={{ ...(canList && { "Stored grants": stored }), "Your permissions": <OwnGrants /> }} />
    </Page>
  );
}

interface GrantList {
  grants: StoredGrant[];
  has_more: boolean;
}

function StoredGrants({ grants, reload }: { grants: StoredGrant[]; reload: () => void }) {
  if (grants.length === 0) {
    return (
      <Empty icon={ShieldCheck} title="No grants found" command={millrace("grant", "add", "--help")}>
        A principal without grants has only the scope of its token.
      </Empty>
    );
  }
  const columns: Column<StoredGrant>[] = [
    { title: "Principal", cell: (row) => [<Name name={row.principal} />, <small>{printable(row.label ?? "")}</small>] },
    { title: "Operations", cell: ({ grant }) => <Operations {...grant} /> },
    { title: "Resources", cell: ({ grant }) => <Resources {...grant} /> },
    { title: "Actions", kind: "actions", cell: (stored) => <Remove stored={stored} onDone={reload} /> },
  ];
  return <Table columns={columns} rows={grants} rowKey={({ id }) => id} />;
}

function OwnGrants() {
  const { principal, grants = [] } = useIdentity();
  const columns: Column<Grant>[] = [
    { title: "Operations", cell: (grant) => <Operations {...grant} /> },
    { title: "Resources", cell: (grant) => <Resources {...grant} /> },
  ];
  return (
    <div class="card">
      {principal && grants.length > 0 ? (
        <LongTable columns={columns} rows={grants} limit={PAGE_ROWS} />
      ) : (
        <p class="muted padded">
          {principal
            ? `You have no permissions. Ask an administrator to add a grant for ${printable(principal)}.`
            : "This server does not require a token, so you may do everything."}
        </p>
      )}
    </div>
  );
}

function Operations({ ops }: Grant) {
  return (
    <div class="chips">
      {ops.map((operation) => (
        <Badge>{operation}</Badge>
      ))}
    </div>
  );
}

function Resources(grant: Grant) {
  return (
    <div class="resources">
      {KINDS.filter((kind) => grant[kind]).map((kind) => (
        <div>
          <span class="muted">{RESOURCES[kind]}:</span> <Names set={grant[kind]} />
        </div>
      ))}
    </div>
  );
}

function AddDialog({ principal, close, onDone }: { principal: string; close: () => void; onDone: () => void }) {
  const request = (values: FormValues): ApiRequest => {
    const ops = values.all("ops");
    if (ops.length === 0) throw new Error("Choose at least one operation.");
    const grant = { ops, ...Object.fromEntries(KINDS.map((kind) => [kind, nameSetOf(values, kind)])) };
    const body = { principal: values("principal"), label: values("label") || undefined, grant };
    return { method: "POST", path: ["grants"], body };
  };
  const finish = (stored: StoredGrant) => {
    toast(`Added a grant for ${printable(stored.principal)}`);
    onDone();
  };
  const { operations, kafka_basin: basin } = useIdentity();
  return (
    <RequestDialog title="Add a grant" submit="Add" request={request} close={close} onDone={finish}>
      <div class="columns">
        <TextField
          label="Principal"
          name="principal"
          required
          initial={principal}
          hint="The ID of a token that you have issued, or a name such as oidc:alice, oidc-group:billing or cert:app."
        />
        <TextField label="Label" name="label" maxLength={128} placeholder="Optional" />
      </div>
      {KINDS.map((kind) => (
        <NameSetField
          label={RESOURCES[kind]}
          name={kind}
          initial={kind === "basins" ? (basin ? { exact: basin } : { prefix: "" }) : null}
          hint={kind === "streams" ? "For the topic orders, use the prefix orders/." : undefined}
        />
      ))}
      <h3>Operations</h3>
      <div class="columns compact">
        {operations.map((operation) => (
          <Checkbox name="ops" value={operation}>
            {operation}
          </Checkbox>
        ))}
      </div>
    </RequestDialog>
  );
}

function Remove({ stored: { id, principal, grant }, onDone }: { stored: StoredGrant; onDone: () => void }) {
  const finish = () => {
    toast(`Removed a grant of ${printable(principal)}`);
    onDone();
  };
  const request = (): ApiRequest => ({ method: "DELETE", path: ["grants", id] });
  const dialog = (close: () => void) => (
    <RequestDialog title="Remove grant" submit="Remove grant" isDestructive {...{ request, close }} onDone={finish}>
      <p>
        <Name name={principal} /> loses these permissions at once, also on its open connections.
      </p>
      <Operations {...grant} />
      <Resources {...grant} />
    </RequestDialog>
  );
  const label = `Remove a grant of ${printable(principal)}`;
  return (
    <Action kind="quiet" icon={Trash2} label={label} operation="alter-grants" target={{ principal }} dialog={dialog} />
  );
}

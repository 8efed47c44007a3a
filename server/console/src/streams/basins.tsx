// The list of basins.

import { Layers, Plus } from "lucide-preact";
import type { ApiRequest } from "../api/http";
import { usePermissions } from "../api/identity";
import { link, navigate } from "../lib/router";
import { millrace } from "../lib/shell";
import { Action } from "../ui/button";
import { RequestDialog } from "../ui/dialog";
import { Empty } from "../ui/feedback";
import { MoreFields, TextField, type FormValues } from "../ui/fields";
import { Age, Badge, Name, Page } from "../ui/layout";
import { Listing, useListPage } from "../ui/listing";
import type { Column } from "../ui/table";
import { basinChanges, newBasinForm } from "./config";
import { BasinFields, StreamFields } from "./config_fields";
import { OpenByName } from "./open_by_name";

interface Basin {
  name: string;
  location: string | null;
  created_at: string;
  deleted_at: string | null;
}

const basinLink = (name: string) => link(["basins", name]);

const COLUMNS: Column<Basin>[] = [
  { title: "Basin", cell: ({ name, deleted_at }) => <Name name={name} href={deleted_at ? "" : basinLink(name)} /> },
  {
    title: "State",
    cell: ({ deleted_at }) => (deleted_at ? <Badge tone="warning">Deleting</Badge> : <Badge tone="good">Active</Badge>),
  },
  { title: "Location", cell: (basin) => basin.location },
  { title: "Created", cell: (basin) => <Age at={basin.created_at} /> },
];

export const CREATE_BASIN_COMMAND = millrace("basin", "create", "my-first-basin");

export function BasinsPage() {
  const canList = usePermissions()("list-basins");
  const page = useListPage<Basin>(canList && { path: ["basins"] }, "basins");
  const empty = (
    <Empty icon={Layers} title="No basins yet" command={CREATE_BASIN_COMMAND}>
      Create a basin with the button above or from a terminal.
    </Empty>
  );
  return (
    <Page title="Streams" description="Streams are grouped in basins. Choose a basin." actions={<CreateBasin />}>
      {canList ? (
        <Listing noun="basins" page={page} columns={COLUMNS} nameOf={(basin) => basin.name} empty={empty} />
      ) : (
        <OpenByName noun="basin" operation="list-basins" linkTo={basinLink} />
      )}
    </Page>
  );
}

export function CreateBasin() {
  const form = newBasinForm();
  const request = (values: FormValues): ApiRequest => ({
    method: "POST",
    path: ["basins"],
    body: { basin: values("name"), config: basinChanges({}, form, values) },
  });
  const onDone = ({ name }: Basin) => navigate(basinLink(name));
  const rule = "8 to 48 lowercase letters, digits and hyphens.";
  const dialog = (close: () => void) => (
    <RequestDialog title="Create a basin" submit="Create" request={request} close={close} onDone={onDone}>
      <TextField
        label="Name"
        name="name"
        required
        pattern="[a-z0-9][a-z0-9\-]{6,46}[a-z0-9]"
        title={rule}
        hint={rule}
      />
      <BasinFields config={{ create_stream_on_append: true }} />
      <MoreFields title="Defaults for new streams">
        <StreamFields form={form} />
      </MoreFields>
    </RequestDialog>
  );
  return (
    <Action kind="primary" icon={Plus} operation="create-basin" dialog={dialog}>
      Create basin
    </Action>
  );
}

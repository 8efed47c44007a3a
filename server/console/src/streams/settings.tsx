// The settings tab of a basin or stream: its configuration, and its deletion.

import type { ComponentChildren } from "preact";
import { send, type ApiRequest } from "../api/http";
import { usePermissions, type Target } from "../api/identity";
import { toJson } from "../lib/json";
import { useLoad } from "../lib/load";
import { navigate } from "../lib/router";
import { DeleteCard, RequestForm } from "../ui/dialog";
import { Await, NotPermitted } from "../ui/feedback";
import type { FormValues } from "../ui/fields";
import { Card } from "../ui/layout";
import { toast } from "../ui/toast";

interface SettingsProps<Config> {
  noun: "basin" | "stream";
  target: Target;
  /** The request that gets the configuration. */
  resource: ApiRequest;
  fields: (config: Config) => ComponentChildren;
  changes: (config: Config, values: FormValues) => object;
  /** Describes the data that the changes delete. */
  losses?: (config: Config, values: FormValues) => string[];
  /** The page to show after the deletion. Without it, the resource cannot be deleted. */
  parent?: string;
  onSaved: () => void;
}

export function Settings<Config>(props: SettingsProps<Config>) {
  const { noun, target, resource, parent } = props;
  const deletion = { noun, target, name: target[noun]!, request: resource, onDone: () => navigate(parent!) };
  return (
    <div class="stack narrow">
      <Configuration {...props} />
      {parent && (
        <DeleteCard {...deletion} operation={`delete-${noun}`}>
          Deletes the {noun} with all its {noun === "basin" ? "streams and records" : "records"}.
        </DeleteCard>
      )}
    </div>
  );
}

function Configuration<Config>({ noun, target, resource, fields, changes, losses, onSaved }: SettingsProps<Config>) {
  const can = usePermissions();
  const [canGet, canChange] = [can(`get-${noun}-config`, target), can(`reconfigure-${noun}`, target)];
  const loaded = useLoad(canGet && ((signal) => send<Config>(resource, signal)), [resource]);
  if (!canGet) return <NotPermitted operation={`get-${noun}-config`} />;
  const onDone = () => {
    toast("Saved the configuration");
    loaded.reload();
    onSaved();
  };
  return (
    <Card title="Configuration" note={!canChange && `Read-only: you lack the permission reconfigure-${noun}`}>
      <Await loaded={loaded}>
        {(config) => (
          <fieldset key={toJson(config)} disabled={!canChange}>
            <RequestForm
              submit="Save"
              request={(values) => ({ ...resource, method: "PATCH", body: changes(config, values) })}
              confirmation={losses && { name: target[noun]!, losses: (values) => losses(config, values) }}
              onDone={onDone}
            >
              {fields(config)}
            </RequestForm>
          </fieldset>
        )}
      </Await>
    </Card>
  );
}

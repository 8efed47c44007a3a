// The settings tab of a topic: its configuration, and its deletion.

import { send } from "../api/http";
import { usePermissions } from "../api/identity";
import { toJson } from "../lib/json";
import { useLoad } from "../lib/load";
import { navigate } from "../lib/router";
import { DeleteCard, RequestForm } from "../ui/dialog";
import { Await, NotPermitted } from "../ui/feedback";
import { MoreFields, TextField, type FormValues } from "../ui/fields";
import { Card } from "../ui/layout";
import { toast } from "../ui/toast";
import { topicRequest, type TopicRef } from "./api";
import { kafkaLink, topicTarget } from "./common";
import { changesOf, initialText, lossesOf, settingText, type Setting } from "./config";

const COMMON_SETTINGS = ["retention.ms", "retention.bytes", "cleanup.policy", "compression.type"];

export function TopicSettings({ exposed, ...ref }: TopicRef & { exposed?: string }) {
  const consequence = exposed
    ? "Deletes the topic. The stream that it exposes keeps its records."
    : "Deletes the topic with all its records.";
  return (
    <div class="stack narrow">
      <Configuration {...ref} />
      <DeleteCard
        noun="topic"
        name={ref.topic}
        operation="delete-stream"
        target={topicTarget(ref)}
        request={topicRequest(ref)}
        onDone={() => navigate(kafkaLink(ref.basin, "topics"))}
      >
        {consequence}
      </DeleteCard>
    </div>
  );
}

function Configuration(ref: TopicRef) {
  const [can, target] = [usePermissions(), topicTarget(ref)];
  const [canGet, canChange] = [can("get-stream-config", target), can("reconfigure-stream", target)];
  const resource = topicRequest(ref, "config");
  const loaded = useLoad(canGet && ((signal) => send<{ settings: Setting[] }>(resource, signal)), [resource]);
  if (!canGet) return <NotPermitted operation="get-stream-config" />;
  const onDone = () => {
    toast("Saved the configuration");
    loaded.reload();
  };
  const form = ({ settings }: { settings: Setting[] }) => {
    const shown = settings.filter((setting) => !setting.is_default || (setting.description && !setting.is_read_only));
    const editable = shown.filter((setting) => !setting.is_read_only);
    const changes = (values: FormValues) => changesOf(editable, values);
    const isCommon = (setting: Setting) => !setting.is_default || COMMON_SETTINGS.includes(setting.name);
    return (
      <fieldset key={toJson(settings)} disabled={!canChange}>
        <RequestForm
          submit="Save"
          request={(values) => ({ ...resource, method: "PATCH", body: changes(values) })}
          confirmation={{ name: ref.topic, losses: (values) => lossesOf(settings, changes(values)) }}
          onDone={onDone}
        >
          <p class="muted">An empty field has the default value. Times and sizes may have units, as in 7d or 10GiB.</p>
          <Fields settings={shown.filter(isCommon)} />
          <MoreFields title="Other settings">
            <Fields settings={shown.filter((setting) => !isCommon(setting))} />
          </MoreFields>
        </RequestForm>
      </fieldset>
    );
  };
  return (
    <Card title="Configuration" note={!canChange && "Read-only: you lack the permission reconfigure-stream"}>
      <Await loaded={loaded}>{form}</Await>
    </Card>
  );
}

function Fields({ settings }: { settings: Setting[] }) {
  return (
    <div class="columns">
      {settings.map((setting) => (
        <TextField
          label={setting.name}
          name={setting.name}
          initial={initialText(setting)}
          placeholder={placeholderOf(setting)}
          disabled={setting.is_read_only}
          hint={setting.description?.replaceAll("`", "") ?? "This setting has no effect."}
        />
      ))}
    </div>
  );
}

/** Returns what the field of a setting means while it is empty. */
function placeholderOf(setting: Setting): string {
  if (setting.is_default) return settingText(setting) || "Not set";
  return setting.value ? "Default" : "Empty";
}

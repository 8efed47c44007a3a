// The parts that all Kafka pages share: the choice of the basin, and the paging of partitions.

import { Unplug } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { hasCode, send } from "../api/http";
import { useIdentity, type Target } from "../api/identity";
import { useLoad, type Loaded } from "../lib/load";
import { link, updateQuery, useParameter } from "../lib/router";
import { Button } from "../ui/button";
import { Empty } from "../ui/feedback";
import { valuesOf } from "../ui/fields";
import { Page } from "../ui/layout";
import { PAGE_ROWS, Pager, REFRESH_MS, useListPage, type ListPage } from "../ui/listing";
import type { TopicRef } from "./api";

type Kind = "topics" | "groups" | "transactions";

/** Returns the basin whose Kafka resources are shown. It is empty if there is no default and none was chosen. */
export function useKafkaBasin(): string {
  const { kafka_basin } = useIdentity();
  return useParameter("basin") || (kafka_basin ?? "");
}

export function kafkaLink(basin: string, kind: Kind, name?: string): string {
  return link(name === undefined ? [kind] : [kind, name], { basin });
}

/** Returns what the user needs permissions on to use a topic. `exposed` is the stream that the topic exposes. */
export function topicTarget({ basin, topic }: TopicRef, exposed?: string): Target {
  return { basin, stream: exposed ?? `${topic}/0` };
}

/** Loads a page of the list, unless `basin` is empty. `topic` limits groups to the consumers of that topic. */
export function useKafkaList<T>(basin: string, kind: Kind, topic?: string): ListPage<T> {
  const page = useListPage<T>(basin !== "" && { path: ["admin", "kafka", kind], basin, query: { topic } }, kind);
  const isDefault = basin === useIdentity().kafka_basin;
  // The server may create the default basin only when it is first used.
  const isUnused = isDefault && hasCode(page.error, "basin_not_found");
  return isUnused ? { data: { rows: [], hasMore: false }, reload: page.reload } : page;
}

/** Loads a topic or group with one page of its partitions. Also returns the buttons for the adjacent pages. */
export function usePartitions<T extends { has_more: boolean }>(basin: string, kind: Kind, name: string) {
  const offset = Math.max(0, Number.parseInt(useParameter("offset")) || 0);
  const request = { path: ["admin", "kafka", kind, name], basin, query: { offset, limit: PAGE_ROWS } };
  const loaded: Loaded<T> = useLoad((signal) => send<T>(request, signal), [request], REFRESH_MS);
  const move = (rows: number) => () => updateQuery({ offset: Math.max(0, offset + rows) || null });
  const pager = (
    <Pager
      onPrevious={offset > 0 ? move(-PAGE_ROWS) : undefined}
      onNext={loaded.data?.has_more ? move(PAGE_ROWS) : undefined}
    />
  );
  return { loaded, pager };
}

interface ListPageProps {
  title: string;
  description: string;
  action?: ComponentChildren;
  children: ComponentChildren;
}

/** A list page with a field for the basin, which is a Kafka cluster of its own. */
export function KafkaListPage(props: ListPageProps) {
  const basin = useKafkaBasin();
  const onSubmit = (event: SubmitEvent) => {
    event.preventDefault();
    updateQuery({ basin: valuesOf(event.currentTarget as HTMLFormElement)("basin").trim(), after: null });
  };
  const chooser = (
    <form class="row" key={basin} onSubmit={onSubmit}>
      <label class="row muted">
        Basin <input name="basin" defaultValue={basin} spellcheck={false} autocomplete="off" />
      </label>
      <Button type="submit">Show</Button>
    </form>
  );
  const noBasin = (
    <div class="card">
      <Empty icon={Unplug} title="No Kafka basin" command="millrace serve --kafka-listen 127.0.0.1:9092">
        This node has no Kafka listener, or you may not use its default basin. Enter a basin above, or start the server
        with a listener.
      </Empty>
    </div>
  );
  return (
    <Page title={props.title} description={props.description} actions={[chooser, basin && props.action]}>
      {basin ? props.children : noBasin}
    </Page>
  );
}

// The view for each path.

import { Compass } from "lucide-preact";
import { useErrorBoundary } from "preact/hooks";
import { GrantsPage } from "../access/grants";
import { PoliciesPage } from "../access/policies";
import { TokensPage } from "../access/tokens";
import { usePermissions } from "../api/identity";
import { ClusterPage } from "../cluster/cluster";
import { OverviewPage } from "../cluster/overview";
import { GroupPage, GroupsPage } from "../kafka/groups";
import { TopicPage } from "../kafka/topic";
import { TopicsPage } from "../kafka/topics";
import { TransactionsPage } from "../kafka/transactions";
import { link, segmentsOf } from "../lib/router";
import { BasinPage } from "../streams/basin";
import { BasinsPage } from "../streams/basins";
import { StreamPage } from "../streams/stream";
import { ConsumerPage, ConsumersPage } from "../subscriptions/consumers";
import { Empty, ErrorNotice } from "../ui/feedback";

export function View({ url }: { url: URL }) {
  const [error, retry] = useErrorBoundary();
  const hasOverview = usePermissions()("account-metrics");
  if (error) return <ErrorNotice error={new Error(`This view failed: ${error}`)} retry={retry} />;

  // The odd segments of a path are names.
  const segments = segmentsOf(url);
  const [, name = "", , child = ""] = segments ?? [];
  switch (segments?.map((segment, index) => (index % 2 === 1 ? "*" : segment)).join("/")) {
    case "":
      return hasOverview ? <OverviewPage /> : <BasinsPage />;
    case "basins":
      return <BasinsPage />;
    case "basins/*":
      return <BasinPage basin={name} />;
    case "basins/*/streams/*":
      return <StreamPage basin={name} stream={child} />;
    case "basins/*/consumers/*":
      return <ConsumerPage basin={name} name={child} />;
    case "consumers":
      return <ConsumersPage />;
    case "topics":
      return <TopicsPage />;
    case "topics/*":
      return <TopicPage topic={name} />;
    case "groups":
      return <GroupsPage />;
    case "groups/*":
      return <GroupPage group={name} />;
    case "transactions":
      return <TransactionsPage />;
    case "cluster":
      return <ClusterPage />;
    case "tokens":
      return <TokensPage />;
    case "grants":
      return <GrantsPage />;
    case "network-policies":
      return <PoliciesPage />;
    default:
      return (
        <Empty icon={Compass} title="Page not found">
          Check the address, or go to the <a href={link([])}>start page</a>.
        </Empty>
      );
  }
}

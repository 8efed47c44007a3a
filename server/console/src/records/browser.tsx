// The records of a stream: the toolbar, the list, and the selected record.

import { Download, Inbox, LockKeyhole, Pause, Play, SearchX, Terminal } from "lucide-preact";
import { useEffect, useMemo, useState } from "preact/hooks";
import { hasCode, toCurl } from "../api/http";
import { recordsRequest, type StreamRef } from "../api/records";
import { useShortcut } from "../lib/browser";
import { formatCount, formatNumber } from "../lib/format";
import { updateQuery, useParameter } from "../lib/router";
import { millrace } from "../lib/shell";
import { useStore } from "../lib/store";
import { Action, Button, CopyButton, Segments } from "../ui/button";
import { Empty, ErrorNotice, Spinner } from "../ui/feedback";
import { SearchBox } from "../ui/listing";
import type { BodyView } from "./content";
import { RecordDetail } from "./detail";
import { ExportDialog } from "./export";
import { Feed, LIVE_BACKLOG, type FeedState } from "./feed";
import { RecordList } from "./list";
import { SeekForm, seek, useStart, type Start } from "./seek";

const VIEWS: [BodyView, string][] = [
  ["json", "JSON"],
  ["text", "Text"],
  ["hex", "Hex"],
];

interface BrowserProps {
  source: StreamRef;
  /** Opens the dialog for the encryption key. */
  enterKey: () => void;
}

export function RecordBrowser({ source, enterKey }: BrowserProps) {
  const [start, filter, linked] = [useStart(), useParameter("filter"), useParameter("record")];
  const { feed, state, reload } = useFeed(source, start, filter);
  const [selectedSeqNum, select] = useState(linked);
  useEffect(() => select(linked), [feed]);
  const selected = selectedSeqNum ? state.records.find(({ seqNum }) => String(seqNum) === selectedSeqNum) : undefined;
  const view = useView();
  const isFollowing = state.activity === "following";
  const toggleLive = () => {
    select("");
    if (start) seek();
    else if (isFollowing) feed.pause();
    else feed.follow();
  };
  if (needsKey(state.error)) return <KeyPrompt hasKey={Boolean(source.encryptionKey)} enterKey={enterKey} />;
  return (
    <div class="card record-browser">
      <Toolbar {...{ source, start, filter, view, isFollowing, toggleLive }} />
      <ErrorNotice error={state.error} retry={isFollowing ? undefined : reload} />
      <div class="record-panes">
        {state.records.length === 0 ? (
          <NoRecords {...{ source, feed, state, filter }} />
        ) : (
          <RecordList
            {...{ source, view, isFollowing, selected }}
            records={state.records}
            onScrollBack={() => feed.pause()}
            onSelect={({ seqNum }) => {
              if (isFollowing) feed.pause();
              select(String(seqNum));
            }}
            before={state.isAtStart ? "Start of the stream" : <Older {...{ feed, state, filter }} />}
            after={isFollowing ? "Waiting for new records" : <Newer {...{ feed, state, filter }} />}
          />
        )}
        {selected && <RecordDetail source={source} record={selected} view={view} close={() => select("")} />}
      </div>
      <StatusLine state={state} filter={filter} isPaused={!start} />
    </div>
  );
}

function useFeed(source: StreamRef, start: Start | undefined, filter: string) {
  const [reloads, setReloads] = useState(0);
  const feed = useMemo(
    () => new Feed(source, start ? { [start.kind]: start.value } : { tail_offset: LIVE_BACKLOG }, filter),
    [source, start?.kind, start?.value, filter, reloads],
  );
  useEffect(() => {
    if (start) feed.loadNewer();
    else feed.follow();
    return () => feed.pause();
  }, [feed]);
  return { feed, state: useStore(feed.shown), reload: () => setReloads(reloads + 1) };
}

function useView(): BodyView {
  const parameter = useParameter("view");
  return VIEWS.find(([view]) => view === parameter)?.[0] ?? "json";
}

interface ToolbarProps {
  source: StreamRef;
  start?: Start;
  filter: string;
  view: BodyView;
  isFollowing: boolean;
  toggleLive: () => void;
}

function Toolbar({ source, start, filter, view, isFollowing, toggleLive }: ToolbarProps) {
  useShortcut("p", toggleLive);
  const request = start
    ? recordsRequest(source, { [start.kind]: start.value })
    : { ...recordsRequest(source, { tail_offset: 10 }), headers: { accept: "text/event-stream" } };
  const setView = (view: BodyView) => updateQuery({ view: view === "json" ? null : view }, { replace: true });
  return (
    <div class="toolbar">
      <Button icon={isFollowing ? Pause : Play} onClick={toggleLive}>
        {isFollowing ? "Pause" : "Follow"}
      </Button>
      <SeekForm key={`${start?.kind} ${start?.value}`} start={start} />
      <SearchBox parameter="filter" label="Filter bodies and headers" />
      <div class="row">
        <Segments label="Body format" options={VIEWS} value={view} onChange={setView} />
        <CopyButton icon={Terminal} label="Copy as curl" text={() => toCurl(request)} />
        <Action
          icon={Download}
          label="Export"
          operation="read"
          dialog={(close) => <ExportDialog source={source} filter={filter} close={close} />}
        />
      </div>
    </div>
  );
}

interface FeedProps {
  feed: Feed;
  state: FeedState;
  filter: string;
}

function Older({ feed, state, filter }: FeedProps) {
  return (
    <Button disabled={state.activity === "loading"} onClick={() => feed.loadOlder()}>
      {filter ? "Search" : "Load"} older records
    </Button>
  );
}

function Newer({ feed, state, filter }: FeedProps) {
  return (
    <Button disabled={state.activity === "loading"} onClick={() => feed.loadNewer()}>
      {state.isAtTail ? "Check for" : filter ? "Search" : "Load"} newer records
    </Button>
  );
}

function NoRecords({ source, ...props }: FeedProps & { source: StreamRef }) {
  const { state, filter } = props;
  if (state.error) return null;
  if (state.next === undefined && !state.isAtTail && state.activity !== "idle") return <Spinner />;
  if (state.next === 0n) {
    const command = `echo hello | ${millrace("append", `${source.basin}/${source.stream}`)}`;
    return (
      <Empty icon={Inbox} title="No records yet" command={command}>
        Append a record with the button above or from a terminal. The live tail shows it at once.
      </Empty>
    );
  }
  const actions = (
    <div class="row">
      {!state.isAtStart && <Older {...props} />}
      {state.activity !== "following" && <Newer {...props} />}
    </div>
  );
  return (
    <Empty icon={SearchX} title={filter ? "No matching records" : "No records here"} action={actions}>
      {filter
        ? "No record in the searched range contains the text."
        : `The stream has no records from this position on. ${state.next ? `Its tail is ${state.next}.` : ""}`}
    </Empty>
  );
}

function StatusLine({ state, filter, isPaused }: { state: FeedState; filter: string; isPaused: boolean }) {
  const { activity, records, first = 0n, next = 0n, skipped, recordsPerSec, error } = state;
  const labels = { following: error ? "Reconnecting" : "Live", loading: "Loading", idle: isPaused ? "Paused" : "" };
  const isLive = activity === "following" && !error;
  return (
    <footer class="record-status">
      {labels[activity] && <strong class={isLive ? "live" : undefined}>{labels[activity]}</strong>}
      {isLive && recordsPerSec !== undefined && <span>{formatCount(Math.round(recordsPerSec), "record")}/s</span>}
      {skipped > 0n && <span class="skipped">Skipped {formatCount(skipped, "record")} to reach the tail</span>}
      <span class="grow" />
      {next > first && (
        <span>
          {formatCount(records.length, filter ? "matching record" : "record")} from {formatNumber(first)} to{" "}
          {formatNumber(next - 1n)}
        </span>
      )}
    </footer>
  );
}

function needsKey(error?: Error): boolean {
  return hasCode(error, "decryption_failed") || (hasCode(error, "bad_header") && /encryption/i.test(error!.message));
}

function KeyPrompt({ hasKey, enterKey }: { hasKey: boolean; enterKey: () => void }) {
  const action = (
    <Button kind="primary" onClick={enterKey}>
      Enter the key
    </Button>
  );
  return (
    <div class="card">
      <Empty icon={LockKeyhole} title={hasKey ? "The key does not match" : "This stream is encrypted"} action={action}>
        {hasKey
          ? "At least one of these records was encrypted with another key."
          : "Its records can be read and appended only with its encryption key."}
      </Empty>
    </div>
  );
}

// The navigation, the user's identity, and the theme and help buttons.

import {
  ChartLine,
  GitCommitHorizontal,
  KeyRound,
  Keyboard,
  Layers,
  ListChecks,
  LogIn,
  LogOut,
  Moon,
  Network,
  Rows3,
  Server,
  ShieldCheck,
  Sun,
  Users,
  type LucideIcon,
} from "lucide-preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { useIdentity, usePermissions } from "../api/identity";
import { signOut, token } from "../api/token";
import { useShortcut } from "../lib/browser";
import { printable } from "../lib/format";
import { currentUrl, link, segmentsOf } from "../lib/router";
import { useStore } from "../lib/store";
import { theme, toggleTheme } from "../lib/theme";
import { Button } from "../ui/button";
import { Dialog } from "../ui/dialog";
import { Facts } from "../ui/layout";

export function Sidebar({ signIn }: { signIn: () => void }) {
  const hasOverview = usePermissions()("account-metrics");
  const section = sectionOf(useStore(currentUrl)) ?? (hasOverview ? "" : "basins");
  const nav = useRef<HTMLElement>(null);
  // On a narrow screen, the navigation is one row that scrolls.
  useEffect(() => {
    nav.current?.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  }, [section]);
  const item = (path: string, Icon: LucideIcon, label: string) => (
    <a href={link(path ? [path] : [])} aria-current={path === section ? "page" : undefined}>
      <Icon size={16} />
      {label}
    </a>
  );
  return (
    <aside class="sidebar">
      <Brand />
      <nav aria-label="Main" ref={nav}>
        {hasOverview && item("", ChartLine, "Overview")}
        {item("basins", Layers, "Streams")}
        {item("consumers", ListChecks, "Consumers")}
        {item("cluster", Server, "Cluster")}
        <h2>Kafka</h2>
        {item("topics", Rows3, "Topics")}
        {item("groups", Users, "Consumer groups")}
        {item("transactions", GitCommitHorizontal, "Transactions")}
        <h2>Access</h2>
        {item("tokens", KeyRound, "Access tokens")}
        {item("grants", ShieldCheck, "Grants")}
        {item("network-policies", Network, "Network policies")}
      </nav>
      <footer>
        <User signIn={signIn} />
        <Tools />
      </footer>
    </aside>
  );
}

/** Returns the entry of the sidebar to which a view belongs. The views of consumers are below their basin. */
function sectionOf(url: URL): string | undefined {
  const [first, , third] = segmentsOf(url) ?? [];
  return first === "basins" && (third ?? url.searchParams.get("tab")) === "consumers" ? "consumers" : first;
}

export function Brand() {
  return (
    <div class="brand">
      <img src="/console/assets/icon.svg" alt="" width={26} height={26} />
      Millrace
    </div>
  );
}

function User({ signIn }: { signIn: () => void }) {
  const { principal } = useIdentity();
  return (
    <div class="user">
      <div>
        <small>{principal ? "Signed in as" : "No token required"}</small>
        <strong title={principal ?? undefined}>{printable(principal ?? "Full access")}</strong>
      </div>
      {!principal && <Button kind="quiet" icon={LogIn} label="Sign in to try a token" onClick={signIn} />}
      {/* The browser sends a client certificate by itself, so there is no way to sign out of one. */}
      {principal && token.value && <Button kind="quiet" icon={LogOut} label="Sign out" onClick={() => signOut()} />}
    </div>
  );
}

function Tools() {
  const isDark = useStore(theme) === "dark";
  const [showsHelp, setShowsHelp] = useState(false);
  useShortcut("?", () => setShowsHelp(true));
  return (
    <div class="tools">
      <small class="grow">Version {useIdentity().version}</small>
      <Button kind="quiet" icon={Keyboard} label="Keyboard shortcuts" onClick={() => setShowsHelp(true)} />
      <Button kind="quiet" icon={isDark ? Sun : Moon} label="Switch theme" onClick={toggleTheme} />
      {showsHelp && <Help close={() => setShowsHelp(false)} />}
    </div>
  );
}

const SHORTCUTS: [keys: string[], meaning: string][] = [
  [["/"], "Search or filter"],
  [["↑", "↓"], "Select a record in the list"],
  [["p"], "Pause or resume the live tail"],
  [["Esc"], "Close a dialog or a record"],
  [["?"], "Show this list"],
];

function Help({ close }: { close: () => void }) {
  return (
    <Dialog title="Keyboard shortcuts" close={close}>
      <Facts facts={SHORTCUTS.map(([keys, meaning]) => [keys.map((key) => <kbd>{key}</kbd>), meaning])} />
      <footer>
        <a href="/openapi.json" target="_blank">
          OpenAPI document
        </a>
        <span class="grow" />
        <a href="/console/assets/licences.txt" target="_blank">
          Third-party licences
        </a>
      </footer>
    </Dialog>
  );
}

// The parts of a page: its header, tabs, cards and small data displays.

import { ChevronRight } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import { formatAge, formatTime, printable } from "../lib/format";
import { currentUrl, queryString, useParameter, type Query } from "../lib/router";

interface PageProps {
  title: string;
  description?: ComponentChildren;
  /** The pages above this one. */
  trail?: [label: string, href: string][];
  actions?: ComponentChildren;
  children: ComponentChildren;
}

export function Page({ title, description, trail, actions, children }: PageProps) {
  useEffect(() => void (document.title = `${printable(title)} · Millrace`), [title]);
  return (
    <>
      <header class="page-header">
        <div>
          {trail && (
            <nav class="trail" aria-label="Breadcrumb">
              {trail.map(([label, href]) => [<a href={href}>{printable(label)}</a>, <ChevronRight size={13} />])}
            </nav>
          )}
          <h1>{printable(title)}</h1>
          {description && <p>{description}</p>}
        </div>
        <div class="row">{actions}</div>
      </header>
      {children}
    </>
  );
}

/** Shows the tab that the `tab` parameter names, or else the first. The links have the parameters in `keeps`. */
export function Tabs({ tabs, keeps }: { tabs: Record<string, ComponentChildren>; keeps?: Query }) {
  const parameter = useParameter("tab");
  const labels = Object.keys(tabs);
  const slug = (label: string) => label.toLowerCase().replaceAll(" ", "-");
  const current = labels.find((label) => slug(label) === parameter) ?? labels[0]!;
  const href = (label: string) =>
    currentUrl.value.pathname + queryString({ ...keeps, tab: label === labels[0] ? null : slug(label) });
  return (
    <>
      <nav class="tabs" aria-label="Sections">
        {labels.map((label) => (
          <a href={href(label)} aria-current={label === current ? "page" : undefined}>
            {label}
          </a>
        ))}
      </nav>
      {tabs[current]}
    </>
  );
}

export function Card(props: { title: string; note?: ComponentChildren; children: ComponentChildren }) {
  return (
    <section class="card">
      <header>
        <h2>{props.title}</h2>
        <span class="muted">{props.note}</span>
      </header>
      {props.children}
    </section>
  );
}

export function Stat(props: { label: string; note?: ComponentChildren; children: ComponentChildren }) {
  return (
    <div class="stat">
      <span>{props.label}</span>
      <strong>{props.children}</strong>
      <small>{props.note}</small>
    </div>
  );
}

/** A list of names and values. */
export function Facts({ facts }: { facts: [name: ComponentChildren, value: ComponentChildren][] }) {
  return <dl class="facts">{facts.map(([name, value]) => [<dt>{name}</dt>, <dd>{value}</dd>])}</dl>;
}

export type Tone = "good" | "warning" | "bad" | "info";

export function Badge({ tone, children }: { tone?: Tone; children: ComponentChildren }) {
  return <span class={`badge ${tone ?? ""}`}>{children}</span>;
}

/** A bar that is filled to `share`, from 0 to 1. The text next to it must give the same information. */
export function Meter({ share, tone }: { share: number; tone?: Tone }) {
  return (
    <span class={`meter ${tone ?? ""}`} aria-hidden="true">
      <span style={{ width: `${Math.min(share || 0, 1) * 100}%` }} />
    </span>
  );
}

/** A relative time, with the exact time as its tooltip. `at` is in Unix milliseconds or RFC 3339. */
export function Age({ at }: { at: number | string }) {
  const unixMs = new Date(at).getTime();
  return (
    <span class="nowrap" title={formatTime(unixMs)}>
      {formatAge(unixMs)}
    </span>
  );
}

/** An untrusted name, optionally as a link. */
export function Name({ name, href }: { name: string; href?: string }) {
  const Tag = href ? "a" : "span";
  return (
    <Tag class="name" href={href}>
      {printable(name)}
    </Tag>
  );
}

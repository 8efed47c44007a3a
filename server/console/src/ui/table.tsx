// Tables.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { formatNumber } from "../lib/format";
import { Button } from "./button";

export interface Column<T> {
  title: string;
  cell: (row: T) => ComponentChildren;
  /** `number` aligns to the right. `actions` also hides the title from sighted users. */
  kind?: "number" | "actions";
}

interface TableProps<T> {
  columns: Column<T>[];
  rows: T[];
  /** Identifies a row across refreshes, so that an open dialog stays with its row. */
  rowKey?: (row: T) => string;
}

/** On a phone, a table with more columns shows each row as a list of titles and values. */
const NARROW_COLUMNS_MAX = 3;

export function Table<T>({ columns, rows, rowKey }: TableProps<T>) {
  return (
    <div class={columns.length > NARROW_COLUMNS_MAX ? "table wide" : "table"}>
      <table>
        <thead>
          <tr>
            {columns.map(({ title, kind }) => (
              <th class={kind} scope="col">
                <span class={kind === "actions" ? "visually-hidden" : undefined}>{title}</span>
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={rowKey?.(row)}>
              {columns.map(({ title, cell, kind }) => (
                <td class={kind} data-title={title}>
                  {cell(row)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

/** A table that shows only its first `limit` rows until the user expands it. */
export function LongTable<T>({ limit, rows, ...table }: TableProps<T> & { limit: number }) {
  const [isExpanded, setExpanded] = useState(false);
  const isCut = !isExpanded && rows.length > limit;
  return (
    <>
      <Table {...table} rows={isCut ? rows.slice(0, limit) : rows} />
      {isCut && (
        <div class="padded">
          <Button onClick={() => setExpanded(true)}>Show all {formatNumber(rows.length)}</Button>
        </div>
      )}
    </>
  );
}

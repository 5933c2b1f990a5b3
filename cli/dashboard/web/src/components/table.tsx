// A sortable table that renders only the rows in view, so that its cost does not depend on its length.

import { type ComponentChildren, toChildArray } from "preact";
import { useState } from "preact/hooks";
import { magnitude } from "../model/format";
import type { State } from "../model/state";

/** In pixels, as in app.css. */
const ROW_HEIGHT = 36;
/** Rows beyond each edge, which also lets Tab move past it. */
const OVERSCAN = 10;
/** The most rows of a short table. */
const SHORT = 200;
/** The limit and the padding of a fitted column's width, in characters. */
const [CHARACTERS_MAX, PADDING] = [32, 5];

export interface Column<T> {
  title: string;
  /** Relative to the other columns; 1 by default. */
  width?: number;
  cell(row: T): ComponentChildren;
}

interface Props<T> {
  columns: Column<T>[];
  rows: T[];
  rowKey(row: T): string;
  empty: string;
  /** Lets the text of cells wrap, and renders all rows. The default for short tables. */
  wrap?: boolean;
}

/** The text of a cell. That of a Badge is its label, and that of an Age is in seconds. */
function textOf(content: ComponentChildren, now = Date.now()): string {
  const parts = toChildArray(content).map((child) => {
    if (typeof child !== "object") return child;
    const { state, of, children }: { state?: State; of?: string; children?: ComponentChildren } = child.props;
    return of ? `${Math.max(0, Math.floor((now - Date.parse(of)) / 1000))}s` : (state?.label ?? textOf(children, now));
  });
  return parts.join("");
}

/** Numbers, quantities and durations sort by value, and before text. */
function sorted<T>(rows: T[], { cell }: Column<T>): T[] {
  const [now, collator] = [Date.now(), new Intl.Collator("en", { numeric: true })];
  const keyed = rows.map((row) => {
    const text = textOf(cell(row), now);
    return { row, text, value: magnitude(text) ?? Infinity };
  });
  return keyed.sort((one, other) => one.value - other.value || collator.compare(one.text, other.text)).map(({ row }) => row);
}

/** Sets the columns' widths by their content. */
export function fitted<T>(columns: Column<T>[], rows: T[]): Column<T>[] {
  return columns.map((column) => {
    const texts = [...column.title.split(" "), ...rows.slice(0, SHORT).map((row) => textOf(column.cell(row)))];
    return { ...column, width: Math.min(CHARACTERS_MAX, Math.max(...texts.map(({ length }) => length))) + PADDING };
  });
}

export function Table<T>({ columns, rows, rowKey, empty, wrap = rows.length <= SHORT }: Props<T>) {
  const [top, setTop] = useState(0);
  const [order, setOrder] = useState<{ title: string; direction: "ascending" | "descending" }>();
  if (rows.length === 0) return <p class="empty">{empty}</p>;
  const length = wrap ? rows.length : Math.ceil(screen.height / ROW_HEIGHT) + 2 * OVERSCAN;
  const start = Math.max(0, Math.min(top - OVERSCAN, rows.length - length));
  const sortColumn = columns.find(({ title }) => title === order?.title);
  const ascending = sortColumn ? sorted(rows, sortColumn) : rows;
  const directionOf = (title: string) => (order?.title === title ? order.direction : undefined);
  const sortBy = (title: string) =>
    setOrder({ title, direction: directionOf(title) === "ascending" ? "descending" : "ascending" });
  const visible = (order?.direction === "descending" ? ascending.toReversed() : ascending).slice(start, start + length);
  const total = columns.reduce((sum, { width = 1 }) => sum + width, 0);
  const spacer = (count: number) => count > 0 && <tr style={{ height: `${count * ROW_HEIGHT}px` }} />;
  return (
    <div
      class={wrap ? "table wrap" : "table"}
      onScroll={(event) => setTop(Math.floor(event.currentTarget.scrollTop / ROW_HEIGHT))}
    >
      <table aria-rowcount={rows.length + 1}>
        <thead>
          <tr>
            {columns.map(({ title, width = 1 }) => (
              <th key={title} scope="col" aria-sort={directionOf(title)} style={{ width: `${(100 * width) / total}%` }}>
                {title && (
                  <button type="button" onClick={() => sortBy(title)}>
                    {title}
                  </button>
                )}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {spacer(start)}
          {visible.map((row, index) => (
            <tr key={rowKey(row)} aria-rowindex={start + index + 2}>
              {columns.map(({ title, cell }) => {
                const content = cell(row);
                return (
                  <td key={title} title={wrap ? undefined : textOf(content)}>
                    {content}
                  </td>
                );
              })}
            </tr>
          ))}
          {spacer(rows.length - start - visible.length)}
        </tbody>
      </table>
    </div>
  );
}

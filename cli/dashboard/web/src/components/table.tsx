// A table that renders only the rows in view, so that its cost does not depend on its length.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

/** In pixels, as in app.css. */
const ROW_HEIGHT = 36;
/** Rows beyond each edge, which also lets Tab move past it. */
const OVERSCAN = 10;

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
  /** Lets the text of cells wrap, and renders all rows. For short tables. */
  wrap?: boolean;
}

export function Table<T>({ columns, rows, rowKey, empty, wrap }: Props<T>) {
  const [top, setTop] = useState(0);
  if (rows.length === 0) return <p class="empty">{empty}</p>;
  const length = wrap ? rows.length : Math.ceil(screen.height / ROW_HEIGHT) + 2 * OVERSCAN;
  const start = Math.max(0, Math.min(top - OVERSCAN, rows.length - length));
  const visible = rows.slice(start, start + length);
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
              <th key={title} scope="col" style={{ width: `${(100 * width) / total}%` }}>
                {title}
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
                  <td key={title} title={typeof content === "string" && !wrap ? content : undefined}>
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

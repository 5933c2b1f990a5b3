// A plot of values over time.

import { useEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import { timeOfDay } from "../model/format";
import { useStore } from "../store";
import { theme } from "../theme";

const HEIGHT = 180;

interface Props {
  /** In seconds, ascending. */
  times: number[];
  series: Record<string, (number | null)[]>;
  /** Must be the same function in every render. */
  format(value: number): string;
  /** `count` draws steps between whole numbers, and `bytes` has ticks at powers of two. */
  unit?: "count" | "bytes";
}

const INCREMENTS = {
  count: [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 5000],
  bytes: Array.from({ length: 44 }, (_, power) => 2 ** power),
};

/** At least a minute, also for a single sample. */
function timeRange(times: ArrayLike<number> = []): [number, number] {
  const last = times[times.length - 1] ?? 0;
  return [Math.min(times[0] ?? 0, last - 60), last];
}

export function Plot({ times, series, format, unit }: Props) {
  const element = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot | undefined>(undefined);
  const names = Object.keys(series).join("\n");
  const colors = useStore(theme);

  // biome-ignore lint/correctness/useExhaustiveDependencies: the theme changes the computed style
  useEffect(() => {
    const parent = element.current;
    if (!parent) return;
    const color = (name: string) => getComputedStyle(parent).getPropertyValue(`--${name}`);
    const axis = { stroke: color("muted"), grid: { stroke: color("line"), width: 1 }, ticks: { show: false } };
    const line = (label: string, index: number): uPlot.Series => ({
      label,
      stroke: color(`series-${index % 4}`),
      width: 2,
      value: (_, value) => (value === null ? "–" : format(value)),
      ...(unit === "count" && { paths: uPlot.paths.stepped?.({ align: 1 }) }),
    });
    const options: uPlot.Options = {
      width: parent.clientWidth,
      height: HEIGHT,
      padding: [10, 28, 0, 0],
      cursor: { drag: { x: false } },
      scales: {
        x: { range: ({ data: [all] }) => timeRange(all) },
        y: { range: (_, __, max) => [0, max > 0 ? max * 1.15 : unit ? 1 : 0.001] },
      },
      axes: [
        { ...axis, size: 28, space: 90, values: (_, ticks) => ticks.map((tick) => timeOfDay(tick * 1000)) },
        { ...axis, size: 68, values: (_, ticks) => ticks.map(format), ...(unit && { incrs: INCREMENTS[unit] }) },
      ],
      series: [{ value: (_, value) => (value === null ? "–" : timeOfDay(value * 1000)) }, ...names.split("\n").map(line)],
    };
    const created = new uPlot(options, undefined, parent);
    const observer = new ResizeObserver(() => created.setSize({ width: parent.clientWidth, height: HEIGHT }));
    observer.observe(parent);
    plot.current = created;
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [names, colors, format, unit]);
  useEffect(() => plot.current?.setData([times, ...Object.values(series)]));
  return <div class="plot" ref={element} />;
}

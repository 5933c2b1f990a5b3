// Quantities, durations and times as text.

const SUFFIXES: Record<string, number> = { n: 1e-9, u: 1e-6, m: 1e-3, "": 1, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18 };

/** A Kubernetes quantity in cores or bytes; 0 if it is absent. */
export function quantity(text = "0"): number {
  const [, digits, suffix = ""] = /^([+-]?[\d.]+(?:[eE][+-]?\d+)?)(\w*)$/.exec(text) ?? [];
  const factor = suffix.endsWith("i") ? 1024 ** ("KMGTPE".indexOf(suffix.charAt(0)) + 1) : SUFFIXES[suffix];
  return Number(digits) * (factor ?? 0) || 0;
}

const SECONDS: Record<string, number> = { s: 1, m: 60, h: 3600, d: 86_400, y: 31_536_000 };

/** The value of a number, a size or a duration such as `2m30s`. */
export function magnitude(text: string): number | undefined {
  if (/^-?\d+(\.\d+)?([kKMGTPE]i?)?$/.test(text)) return quantity(text);
  if (!/^(\d+[smhdy])+$/.test(text)) return undefined;
  return [...text.matchAll(/(\d+)(\D)/g)].reduce((sum, [, digits, unit = ""]) => sum + Number(digits) * (SECONDS[unit] ?? 0), 0);
}

const round = (value: number) => Number(value.toPrecision(value < 1000 ? 3 : 4));

export function cores(value: number): string {
  return value > 0 && value < 1 ? `${round(value * 1000)}m` : `${round(value)}`;
}

export function bytes(value: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return value === 0 ? "0" : `${round(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(milliseconds: number): string {
  const seconds = Math.max(0, Math.floor(milliseconds / 1000));
  if (seconds < 120) return `${seconds}s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)}m`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)}h` : `${Math.floor(seconds / 86_400)}d`;
}

export function timeOfDay(milliseconds: number): string {
  return new Date(milliseconds).toTimeString().slice(0, 8);
}

export function count(number: number, noun: string): string {
  return `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
}

// The shapes inside charts: stacked bars, lines and sparklines.

import { positionIn, type ValueAxis } from "./axes";
import { spanOf } from "./plot";
import type { Range } from "./range";

type Points = (number | undefined)[];

/** The share of a slot's width that is left empty on each side of its bar. */
const GAP = 0.08;
/** A bar is at least this many percent high, so that a single error among many lines can be seen. */
const HEIGHT_MIN = 1.2;

/** Returns the height of the stack after each layer, slot by slot. */
export function stacked(layers: Points[]): number[][] {
  let below: number[] = [];
  return layers.map((points) => (below = points.map((value, at) => (below[at] ?? 0) + (value ?? 0))));
}

/** Returns one SVG path for each layer of a stacked bar chart, from the bottom. */
export function barPaths(slots: Range[], layers: Points[], axis: ValueAxis): string[] {
  const [range, tops] = [spanOf(slots), stacked(layers)];
  const bar = (layer: number, { start, end }: Range, at: number) => {
    const [bottom, top] = [axis.y(tops[layer - 1]?.[at] ?? 0), axis.y(tops[layer]?.[at] ?? 0)];
    const [left, width] = [positionIn(range, start), positionIn(range, end) - positionIn(range, start)];
    const inner = width * (1 - 2 * GAP);
    return top < bottom
      ? `M${left + width * GAP} ${bottom}h${inner}v${-Math.max(bottom - top, HEIGHT_MIN)}h${-inner}z`
      : "";
  };
  return layers.map((_, layer) => slots.map((slot, at) => bar(layer, slot, at)).join(""));
}

/** Returns the SVG path of a line. Missing points leave gaps, and an isolated point is drawn as a dot. */
export function linePath(slots: Range[], points: Points, axis: ValueAxis): string {
  const range = spanOf(slots);
  const part = ({ start, end }: Range, at: number) => {
    const value = points[at] ?? NaN;
    if (!Number.isFinite(value)) return "";
    const [x, y] = [positionIn(range, (start + end) / 2n), axis.y(value)];
    return `${Number.isFinite(points[at - 1]) ? "L" : "M"}${x.toFixed(2)} ${y.toFixed(2)}h0`;
  };
  return slots.map(part).join("");
}

interface SparklineProps {
  values: number[];
  class: string;
}

/** Small bars without axes, for a table cell. The numbers beside it carry the meaning for screen readers. */
export function Sparkline({ values, class: kind }: SparklineProps) {
  const max = Math.max(...values);
  const bar = (value: number, at: number) =>
    value ? `M${at + 0.1} 100h.8v${-Math.max((100 * value) / max, 8)}h-.8z` : "";
  return (
    <svg class={`sparkline ${kind}`} viewBox={`0 0 ${values.length} 100`} preserveAspectRatio="none" aria-hidden>
      <path d={values.map(bar).join("")} />
    </svg>
  );
}

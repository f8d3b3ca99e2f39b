// The plot shared by the histogram and the chart: a time axis with range selection by pointer or keyboard.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { go } from "../address";
import { zone } from "../settings";
import { millis, formatTime } from "../time";
import { type Range, formatRange } from "./range";

/** Splits a range at the multiples of `step`. */
export function slotsOf({ start, end }: Range, step: bigint): Range[] {
  const slots = [];
  for (let at = start - (start % step); at < end; at += step)
    slots.push({ start: at < start ? start : at, end: at + step > end ? end : at + step });
  return slots;
}

interface PlotProps {
  label: string;
  slots: Range[];
  /** The labels at the top and bottom of the value axis. */
  scale: string[];
  /** SVG content, in a coordinate system one unit wide per slot and 100 high. */
  children: ComponentChildren;
  /** Renders the legend for the highlighted slot, or for all slots. */
  legend: (slot?: number) => ComponentChildren;
}

export function Plot({ label, slots, scale, children, legend }: PlotProps) {
  const [{ at, anchor = at }, point] = useState<{ at?: number; anchor?: number }>({});
  const [dragged, setDragged] = useState<number>();
  const within = (slot: number) => Math.min(Math.max(slot, 0), slots.length - 1);
  const under = ({ clientX, currentTarget }: PointerEvent) => {
    const { left, width } = (currentTarget as Element).getBoundingClientRect();
    return within(Math.floor(((clientX - left) / width) * slots.length));
  };
  const choose = (one = -1, other = -1) => {
    const [first, last] = [slots[Math.min(one, other)], slots[Math.max(one, other)]];
    if (first && last) go({ range: formatRange({ start: first.start, end: last.end }), line: "" });
  };
  const grab = (event: PointerEvent) => {
    if (event.button !== 0) return;
    (event.currentTarget as Element).setPointerCapture(event.pointerId);
    setDragged(under(event));
  };
  const pressed = ({ key, shiftKey }: KeyboardEvent) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[key];
    if (step)
      point({ at: within((at ?? (step > 0 ? -1 : slots.length)) + step), anchor: shiftKey ? anchor : undefined });
    if (key === "Enter") choose(at, anchor);
  };
  const time = (timestamp = 0n) => formatTime(millis(timestamp), zone.value).replace(/\.000$/, "");
  const [from, to] = [Math.min(at ?? -1, anchor ?? -1), Math.max(at ?? -1, anchor ?? -1)];
  return (
    <figure>
      <div
        class="plot"
        role="group"
        aria-label={`${label}. Select a range with Shift and the arrow keys, then press Enter to zoom in.`}
        tabIndex={0}
        onKeyDown={pressed}
        onBlur={() => point({})}
        onPointerDown={grab}
        onPointerMove={(event) => point({ at: under(event), anchor: dragged })}
        onPointerUp={(event) => choose(dragged, under(event))}
        onLostPointerCapture={() => setDragged(undefined)}
        onPointerLeave={() => point({})}
      >
        <svg viewBox={`0 0 ${slots.length} 100`} preserveAspectRatio="none" aria-hidden>
          <rect class="chosen" x={from} width={to - from + 1} height={100} />
          {children}
        </svg>
        {scale.map((value) => (
          <span>{value}</span>
        ))}
      </div>
      <div class="axis">
        <span>{time(slots[0]?.start)}</span>
        <b>{at !== undefined && `${time(slots[from]?.start)} to ${time(slots[to]?.end).slice(11)}`}</b>
        <span>{time(slots.at(-1)?.end)}</span>
      </div>
      <figcaption>{legend(at)}</figcaption>
    </figure>
  );
}

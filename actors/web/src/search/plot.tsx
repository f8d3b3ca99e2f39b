// The frame shared by all charts over time: axes, a grid, and picking slots by pointer, touch or keyboard.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { zone } from "../settings";
import { useStore } from "../store";
import { millis, offset } from "../time";
import { formatSpan, positionIn, timeTicks, type ValueAxis } from "./axes";
import { formatTick } from "./quantity";
import type { Range } from "./range";
import "./charts.css";

/** The room that each label of the time axis gets, in pixels. */
const TICK_WIDTH = 76;
/** A pointer that moves less than this many pixels while pressed is a click, even if it enters another slot. */
const DRAG_MIN = 6;

/** The place under the pointer or the keyboard's cursor. `y` is in percent from the top, and only a pointer has it. */
export interface Cursor {
  slot: number;
  y?: number;
}

interface PlotProps {
  label: string;
  slots: Range[];
  axis: ValueAxis;
  /** Renders the SVG content, in a coordinate system of 100 by 100. */
  marks: (cursor?: Cursor) => ComponentChildren;
  /** Renders the legend for the cursor, or for the whole range. */
  legend: (cursor?: Cursor) => ComponentChildren;
  /** Called for a click on one slot. */
  open: (slot: Range, cursor: Cursor) => void;
  /** Called for a drag across several slots. */
  select: (range: Range) => void;
  selection?: Range;
}

export function spanOf(slots: Range[], first = 0, last = slots.length - 1): Range {
  return { start: slots[Math.min(first, last)]?.start ?? 0n, end: slots[Math.max(first, last)]?.end ?? 1n };
}

function useWidth() {
  const element = useRef<HTMLDivElement>(null);
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(entry?.contentRect.width ?? 0));
    if (element.current) observer.observe(element.current);
    return () => observer.disconnect();
  }, []);
  return [element, width] as const;
}

export function Plot({ label, slots, axis, marks, legend, open, select, selection }: PlotProps) {
  const [{ cursor, anchor }, point] = useState<{ cursor?: Cursor; anchor?: number }>({});
  const press = useRef<{ slot: number; x: number }>(undefined);
  const [element, width] = useWidth();
  const shownZone = useStore(zone);
  const range = spanOf(slots);

  const under = ({ clientX, clientY, currentTarget }: PointerEvent): Cursor => {
    const { left, top, width, height } = (currentTarget as Element).getBoundingClientRect();
    const slot = slots.findLastIndex(({ start }) => positionIn(range, start) <= (100 * (clientX - left)) / width);
    return { slot: Math.max(slot, 0), y: (100 * (clientY - top)) / height };
  };
  const choose = (to: Cursor, from = to.slot) => {
    point({});
    if (from === to.slot) open(spanOf(slots, from, from), to);
    else select(spanOf(slots, from, to.slot));
  };
  const grab = (event: PointerEvent) => {
    if (event.button !== 0) return;
    (event.currentTarget as Element).setPointerCapture(event.pointerId);
    press.current = { slot: under(event).slot, x: event.clientX };
  };
  const release = (event: PointerEvent) => {
    const began = press.current;
    if (began) choose(under(event), Math.abs(event.clientX - began.x) < DRAG_MIN ? undefined : began.slot);
  };
  const pressed = (event: KeyboardEvent) => {
    const last = slots.length - 1;
    const moves: Record<string, number> = {
      ArrowLeft: Math.max((cursor?.slot ?? slots.length) - 1, 0),
      ArrowRight: Math.min((cursor?.slot ?? -1) + 1, last),
      Home: 0,
      End: last,
    };
    const slot = event.altKey ? undefined : moves[event.key];
    if (slot !== undefined) point({ cursor: { slot }, anchor: event.shiftKey ? (anchor ?? cursor?.slot) : undefined });
    else if (event.key === "Enter" && cursor) choose(cursor, anchor);
    else return;
    event.preventDefault();
  };

  const pointed = cursor && spanOf(slots, anchor ?? cursor.slot, cursor.slot);
  const band = (kind: string, { start, end }: Range) => (
    <rect
      class={kind}
      x={positionIn(range, start)}
      width={positionIn(range, end) - positionIn(range, start)}
      height={100}
    />
  );
  const ticks = timeTicks(range, Math.max(Math.floor(width / TICK_WIDTH), 2) + 1, shownZone);
  const grid = [
    ...axis.ticks.map((value) => `M0 ${axis.y(value)}H100`),
    ...ticks.map(({ position }) => `M${position} 0V100`),
  ];
  // Labels are centred on their ticks, so those near the ends would cover the zone or be cut off.
  const labelled = ticks.filter(
    ({ position }) => (position * width) / 100 > 44 && ((100 - position) * width) / 100 > 16,
  );
  return (
    <figure class="figure">
      <div class="value-axis" aria-hidden>
        {axis.ticks.map((value) => (
          <span style={{ top: `${axis.y(value)}%` }}>{formatTick(value, axis.unit)}</span>
        ))}
      </div>
      <div
        ref={element}
        class="plot"
        role="group"
        aria-label={`${label}. Move with the arrow keys and press Enter to open the lines. Hold Shift to select a range.`}
        tabIndex={0}
        onKeyDown={pressed}
        onBlur={() => point({})}
        onPointerDown={grab}
        onPointerMove={(event) => point({ cursor: under(event), anchor: press.current?.slot })}
        onPointerUp={release}
        onLostPointerCapture={() => (press.current = undefined)}
        onPointerLeave={() => point({})}
      >
        <svg viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden>
          {selection && band("selected", selection)}
          {pointed && band("pointed", pointed)}
          <path class="gridlines" d={grid.join("")} />
          {marks(cursor)}
        </svg>
      </div>
      <span class="axis-zone">{shownZone === "utc" ? "UTC" : `UTC${offset(millis(range.end))}`}</span>
      <div class="time-axis">
        {labelled.map(({ position, label }) => (
          <span style={{ left: `${position}%` }}>{label}</span>
        ))}
        <div aria-live="polite">
          {pointed && (
            <b style={{ "--position": `${positionIn(range, (pointed.start + pointed.end) / 2n)}%` }}>
              {formatSpan(pointed, shownZone)}
            </b>
          )}
        </div>
      </div>
      <figcaption>{legend(cursor)}</figcaption>
    </figure>
  );
}

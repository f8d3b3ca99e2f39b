// One row of the line list: time, level, columns and text.

import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { bytes } from "../format";
import { millis, formatTime, type Zone } from "../time";
import type { Line } from "./records";
import { truncate, brief, visible } from "./text";

const SHOWN_MAX = 2048;

/** In stacking order, from the bottom of a histogram bar. */
export const LEVELS = ["fatal", "critical", "error", "warn", "info", "debug", "trace", "unknown"];

/** Maps any level to one of LEVELS, which are the only ones with a colour. */
export const knownLevel = (level = ""): string =>
  LEVELS.includes(level.toLowerCase()) ? level.toLowerCase() : "unknown";

export const valueOf = ({ fields, stream }: Line, name: string): string =>
  [fields, stream].find((labels) => Object.hasOwn(labels, name))?.[name] ?? "";

/** Parses the `columns` URL parameter. A single comma means no columns. */
export const columnsOf = (parameter = "service_name"): string[] => parameter.split(",").filter(Boolean);

function LongText({ text }: { text: string }) {
  const [expanded, setExpanded] = useState(false);
  if (expanded) return <>{visible(text, true)}</>;
  // Do not render links, because a truncated URL would point elsewhere.
  return (
    <>
      {visible(truncate(text, SHOWN_MAX))}
      <button onClick={() => setExpanded(true)}>show all {bytes(new TextEncoder().encode(text).length)}</button>
    </>
  );
}

/** A plain function rather than a component, because there can be 100,000 rows. */
export function row(line: Line, key: number, columns: string[], zone: Zone, marked: boolean): VNode {
  const level = knownLevel(valueOf(line, "detected_level"));
  return (
    <div key={key} class={marked ? "line open" : "line"} tabIndex={-1}>
      <time>{formatTime(millis(line.at), zone)}</time>
      <b class={`level-${level}`}>{level === "unknown" ? "" : level}</b>
      {columns.map((name) => (
        <i title={name}>{brief(valueOf(line, name))}</i>
      ))}
      <samp>{line.text.length > SHOWN_MAX ? <LongText text={line.text} /> : visible(line.text, true)}</samp>
    </div>
  );
}

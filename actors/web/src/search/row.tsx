// One line in a list: time, level, columns and text.

import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { bytes } from "../format";
import { millis, stamp, type Zone } from "../time";
import type { Line } from "./records";
import { beginning, brief, visible } from "./text";

const SHOWN_MAX = 2048;

/** From the bottom of a bar to its top. */
export const LEVELS = ["fatal", "critical", "error", "warn", "info", "debug", "trace", "unknown"];

/** Senders may name any level; only these have a colour. */
export const knownLevel = (level = ""): string =>
  LEVELS.includes(level.toLowerCase()) ? level.toLowerCase() : "unknown";

export const valueOf = ({ fields, stream }: Line, name: string): string =>
  [fields, stream].find((labels) => Object.hasOwn(labels, name))?.[name] ?? "";

/** The columns that an address names. A comma alone stands for none. */
export const columnsOf = (named = "service_name"): string[] => named.split(",").filter(Boolean);

function Long({ text }: { text: string }) {
  const [whole, setWhole] = useState(false);
  if (whole) return <>{visible(text, true)}</>;
  // A link that is cut would lead elsewhere.
  return (
    <>
      {visible(beginning(text, SHOWN_MAX))}
      <button onClick={() => setWhole(true)}>show all {bytes(new TextEncoder().encode(text).length)}</button>
    </>
  );
}

/** A function and no component: there may be 100,000 of them. */
export function row(line: Line, key: number, columns: string[], zone: Zone, marked: boolean): VNode {
  const level = knownLevel(valueOf(line, "detected_level"));
  return (
    <div key={key} class={marked ? "line open" : "line"} tabIndex={-1}>
      <time>{stamp(millis(line.at), zone)}</time>
      <b class={`level-${level}`}>{level === "unknown" ? "" : level}</b>
      {columns.map((name) => (
        <i title={name}>{brief(valueOf(line, name))}</i>
      ))}
      <samp>{line.text.length > SHOWN_MAX ? <Long text={line.text} /> : visible(line.text, true)}</samp>
    </div>
  );
}

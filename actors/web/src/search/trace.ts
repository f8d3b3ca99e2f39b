// Recognizes trace IDs in records and in the search box.

import type { Line } from "./records";
import { phrase } from "./refine";

/** Names such as trace_id, traceId, dd_trace_id, X_B3_TraceId and traceparent. The node has replaced punctuation with `_`. */
const TRACE_NAME = /(^|_)(otel)?trace(_?id|parent)?(_extracted)?$/i;
const W3C_ID = /(?<![\da-f])[\da-f]{32}(?![\da-f])/i;
/** An ID of this length is unlikely to occur in an unrelated record. */
const DISTINCTIVE_LENGTH = 16;

export const isTraceId = (text: string): boolean => /^[\da-f]{32}$/i.test(text.trim());

/** Returns the plain search for all records of the line's trace, if it has one. */
export function traceSearch({ labels, fields, keys }: Line): string | undefined {
  // A field named only `trace` often holds a stack trace, and an ID of zeros means that there is no trace.
  const [name, value] =
    Object.entries({ ...keys, ...fields, ...labels }).find(
      ([name, value]) =>
        TRACE_NAME.test(name) &&
        /^\S{1,128}$/.test(value) &&
        !/^[0-]+$/.test(value) &&
        (/id/i.test(name) || W3C_ID.test(value)),
    ) ?? [];
  if (!value) return undefined;
  // Search for the ID as text, because each service may give it another name.
  const id = W3C_ID.exec(value)?.[0] ?? value;
  if (id.length < DISTINCTIVE_LENGTH) return `${name}:=${phrase(id)}`;
  return /^\w+$/.test(id) ? id : phrase(id);
}

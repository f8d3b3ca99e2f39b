// Streams the lines of a live tail. If the WebSocket fails, reconnects and resumes from the newest line.

import { connect, messageOf, ApiError } from "../api";
import { fetchLines, type Line, linesOf, PAGE_MAX, type SearchRequest, without } from "./records";

const FIRST_LINES = 100;
const RETRY_MS = 1000;

export interface TailListener {
  lines: (lines: Line[]) => void;
  /** Reports why the tail is interrupted, or an empty string while it is connected. */
  state: (why: string) => void;
  /** Reports that the node rejected the query, which ends the tail. */
  fail: (why: string) => void;
}

export async function follow(
  { query, range }: SearchRequest,
  listener: TailListener,
  signal: AbortSignal,
): Promise<void> {
  // The lines with the newest timestamp. A new connection sends them again.
  let boundary: Line[] = [];
  const listen = (ended: (why: string) => void) => {
    let known = [...boundary];
    const socket = connect("loki/api/v1/tail", {
      query,
      start: boundary[0]?.at ?? range.start,
      limit: boundary.length ? PAGE_MAX : FIRST_LINES,
    });
    signal.onabort = () => socket.close();
    socket.onopen = () => listener.state("");
    socket.onclose = ({ reason }) =>
      ended(reason || "The WebSocket was closed. The node may have reached its limit of live tails.");
    socket.onmessage = ({ data }) => {
      const lines = without(linesOf(JSON.parse(data).streams), known);
      known = [];
      for (const line of lines) {
        if (line.at > (boundary[0]?.at ?? -1n)) boundary = [line];
        else if (line.at === boundary[0]?.at && boundary.length < PAGE_MAX) boundary.push(line);
      }
      listener.lines(lines);
    };
  };
  while (!signal.aborted) {
    try {
      // Browsers do not expose why a WebSocket was rejected. An HTTP request finds the reason and renews the token.
      await fetchLines({ query, range: { start: range.end - 1n, end: range.end }, oldestFirst: false }, 1, signal);
      if (!signal.aborted) listener.state(await new Promise(listen));
    } catch (error) {
      if (error instanceof ApiError && [400, 401, 403].includes(error.status)) return listener.fail(error.message);
      listener.state(messageOf(error));
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

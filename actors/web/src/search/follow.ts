// The lines of a tail as they come. A socket that breaks is opened again from the newest line on.

import { connect, messageOf, Refusal } from "../api";
import { fetchLines, type Line, linesOf, PAGE_MAX, type Question, without } from "./records";

const FIRST_LINES = 100;
const RETRY_MS = 1000;

export interface Reader {
  lines: (lines: Line[]) => void;
  /** Why no lines come; empty while they do. */
  state: (why: string) => void;
  /** The node refuses the query. The tail has ended. */
  fail: (why: string) => void;
}

export async function follow({ query, range }: Question, reader: Reader, signal: AbortSignal): Promise<void> {
  // The lines of the newest time: a new socket sends them again.
  let edge: Line[] = [];
  const listen = (ended: (why: string) => void) => {
    let known = [...edge];
    const socket = connect("loki/api/v1/tail", {
      query,
      start: edge[0]?.at ?? range.start,
      limit: edge.length ? PAGE_MAX : FIRST_LINES,
    });
    signal.onabort = () => socket.close();
    socket.onopen = () => reader.state("");
    socket.onclose = ({ reason }) => ended(reason || "The WebSocket is closed. The node may have too many tails.");
    socket.onmessage = ({ data }) => {
      const lines = without(linesOf(JSON.parse(data).streams), known);
      known = [];
      for (const line of lines) {
        if (line.at > (edge[0]?.at ?? -1n)) edge = [line];
        else if (line.at === edge[0]?.at && edge.length < PAGE_MAX) edge.push(line);
      }
      reader.lines(lines);
    };
  };
  while (!signal.aborted) {
    try {
      // A browser does not tell why a socket was refused. A plain request finds out, and renews the token.
      await fetchLines({ query, range: { start: range.end - 1n, end: range.end }, oldestFirst: false }, 1, signal);
      if (!signal.aborted) reader.state(await new Promise(listen));
    } catch (error) {
      if (error instanceof Refusal && [400, 401, 403].includes(error.status)) return reader.fail(error.message);
      reader.state(messageOf(error));
    }
    await new Promise((again) => setTimeout(again, RETRY_MS));
  }
}

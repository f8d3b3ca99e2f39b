// Streams the lines of a live tail. If the WebSocket fails, reconnects and continues without a gap or a duplicate.

import { address } from "../address";
import { ApiError, connect, explainSocketFailure, messageOf, type Parameters, queryParameter } from "../api";
import { columnsOf } from "./columns";
import { fetchPage, type Labels, type Line, type SearchRequest } from "./records";

const PATH = "loki/api/v1/tail";
const FIRST_LINES = 100;
const RETRY_MS = 1000;
/** An idle tail sends a frame every 5 seconds, and TCP can take minutes to notice a failure. */
const IDLE_TIMEOUT_MS = 20_000;
/** Statuses that another attempt would not change. */
const FINAL = [400, 401, 403, 409];

interface Frame {
  streams?: { stream: Labels; values: [string, string, { structuredMetadata?: Labels; parsed?: Labels }?][] }[];
  position: string;
}

export interface TailListener {
  lines: (lines: Line[]) => void;
  highlight: (highlight?: RegExp) => void;
  /** Reports why the tail is interrupted, or an empty string while it is connected. */
  state: (why: string) => void;
  /** Reports that the node rejected the search, which ends the tail. */
  fail: (error: unknown) => void;
}

let received = 0;

const linesOf = ({ streams = [] }: Frame): Line[] =>
  streams
    .flatMap(({ stream, values }) =>
      values.map(([at, text, more]) => ({
        id: `${at}-live-${received++}`,
        live: true,
        at: BigInt(at),
        tenant: stream.__tenant_id__ ?? "",
        text,
        labels: stream,
        fields: { ...more?.structuredMetadata, ...more?.parsed },
        keys: {},
      })),
    )
    .sort((one, other) => Number(one.at - other.at));

/** A tail does not send the keys of a line. If a column may need them, the query extracts them. */
const tailQuery = (search: SearchRequest): Parameters =>
  search.plain && columnsOf(address.value.columns).some((name) => name !== "service_name")
    ? { query: `${search.query} | extract()` }
    : queryParameter(search);

/** Resolves with the reason that the socket closed, or with undefined if it never opened. */
const listen = (parameters: Parameters, receive: (frame: Frame) => void, signal: AbortSignal) =>
  new Promise<string | undefined>((resolve) => {
    const socket = connect(PATH, parameters);
    let watchdog = 0;
    const end = (why?: string) => {
      clearTimeout(watchdog);
      socket.close();
      resolve(why);
    };
    signal.onabort = () => end("");
    socket.onclose = () => end();
    socket.onopen = () => (socket.onclose = ({ reason }) => end(reason || "The connection was lost. Reconnecting…"));
    socket.onmessage = ({ data }) => {
      clearTimeout(watchdog);
      watchdog = window.setTimeout(() => end("The node has stopped responding. Reconnecting…"), IDLE_TIMEOUT_MS);
      receive(JSON.parse(data));
    };
  });

export async function follow(search: SearchRequest, listener: TailListener, signal: AbortSignal): Promise<void> {
  const { start, end } = search.range;
  let from: Parameters | undefined;
  const receive = (frame: Frame) => {
    from = { after: frame.position };
    listener.state("");
    listener.lines(linesOf(frame));
  };
  while (!signal.aborted) {
    try {
      // An empty page validates the search and says what to highlight.
      if (!from)
        listener.highlight(
          (await fetchPage({ ...search, range: { start: end - 1n, end } }, { limit: 1 }, signal)).highlight,
        );
      from ??= { start, limit: FIRST_LINES, positions: "true" };
      const parameters = { ...tailQuery(search), ...from };
      listener.state((await listen(parameters, receive, signal)) ?? (await explainSocketFailure(PATH, parameters)));
    } catch (error) {
      if (error instanceof ApiError && FINAL.includes(error.status)) return listener.fail(error);
      listener.state(messageOf(error));
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

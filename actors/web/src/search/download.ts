// Exports all records of a search, page by page. The file is saved only after the last page has arrived.

import { ApiError, lokiRequest, messageOf, searchResponse } from "../api";
import { Store } from "../store";
import { formatRfc3339, MS, SECOND } from "../time";
import { directionOf, PAGE_MAX, type Result, type SearchRequest } from "./records";

export const FORMATS = {
  ndjson: { extension: "ndjson", type: "application/x-ndjson" },
  csv: { extension: "csv", type: "text/csv" },
  excel: { extension: "csv", type: "text/csv" },
  text: { extension: "log", type: "text/plain" },
};
export type Format = keyof typeof FORMATS;
/** Excel reads a CSV file as UTF-8 only if it starts with this byte order mark. */
export const EXCEL_PREFIX = "\ufeff";

/** The waits between the attempts at one page. Together they outlast an election or a node's restart. */
const RETRY_MS = [250, 1000, 2000, 4000, 8000];
/** A proxy can wait for a frozen node for minutes. A page's first attempt ends after this long, or ten times the slowest page. */
const STALL_MS = 10_000;
/** The limit for other attempts, which is longer than the node's own. */
const TIMEOUT_MS = 70_000;
/** The time that the browser gets to start saving the file. */
const SAVE_MS = 60_000;

interface Progress {
  status: "running" | "retrying" | "failed" | "saved";
  records: number;
  bytes: number;
  /** Undefined until the records have been counted. */
  total?: number;
  errorText?: string;
}

/** Errors other than responses are broken connections. */
const isTransient = (error: unknown) =>
  !(error instanceof ApiError) || [0, 408, 429].includes(error.status) || error.status >= 500;

export function saveFile(contents: Blob, name: string): void {
  const href = URL.createObjectURL(contents);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), SAVE_MS);
}

export class Download extends Store<Progress> {
  readonly name: string;
  private readonly request = new AbortController();
  /** Blobs, which the browser can move to disk. */
  private readonly pages: Blob[] = [];
  private cursor?: string;
  private slowestMs?: number;

  constructor(
    private readonly search: SearchRequest,
    private readonly format: Format,
    private readonly columns: string[],
  ) {
    super({ status: "running", records: 0, bytes: 0 });
    const start = formatRfc3339(search.range.start - (search.range.start % SECOND), "utc").replaceAll(":", "");
    this.name = `millpond-${start}.${FORMATS[format].extension}`;
    // Only the progress bar needs the total.
    this.count().catch(() => undefined);
    void this.run();
  }

  cancel(): void {
    this.request.abort();
  }

  /** Starts the export, or continues it after a failure. */
  async run(): Promise<void> {
    this.update({ status: "running" });
    try {
      do await this.fetchWithRetries();
      while (this.cursor);
      this.request.signal.throwIfAborted();
      this.save();
    } catch (error) {
      this.update({ status: "failed", errorText: messageOf(error) });
    }
  }

  private update(change: Partial<Progress>): void {
    this.set({ ...this.value, ...change });
  }

  private async count(): Promise<void> {
    const { query, range } = this.search;
    const span = range.end - range.start;
    // A LogQL window excludes its start and includes its end. An offset of 1 ns makes it match the range.
    const counting = `sum(count_over_time(${query}\n[${span / MS}ms${span % MS}ns] offset 1ns))`;
    const { data } = await lokiRequest<Result<{ value: [number, string] }>>(
      "query",
      { query: counting, time: range.end },
      this.request.signal,
    );
    this.update({ total: Number(data.result[0]?.value[1] ?? 0) });
  }

  private async fetchWithRetries(): Promise<void> {
    let timeoutMs = this.slowestMs === undefined ? TIMEOUT_MS : Math.max(STALL_MS, 10 * this.slowestMs);
    for (const wait of RETRY_MS) {
      try {
        return await this.fetchPage(timeoutMs);
      } catch (error) {
        if (this.request.signal.aborted || !isTransient(error)) throw error;
        this.update({ status: "retrying", errorText: messageOf(error) });
      }
      await new Promise((resolve) => setTimeout(resolve, wait));
      timeoutMs = TIMEOUT_MS;
    }
    return this.fetchPage(timeoutMs);
  }

  private async fetchPage(timeoutMs: number): Promise<void> {
    const [began, signal] = [Date.now(), AbortSignal.any([this.request.signal, AbortSignal.timeout(timeoutMs)])];
    const { search, cursor } = this;
    const format = this.format === "excel" ? "csv" : this.format;
    const columns = (format === "csv" && this.columns.join(",")) || undefined;
    const parameters = { format, columns, cursor, limit: PAGE_MAX, direction: directionOf(search) };
    const response = await searchResponse("", search, parameters, signal);
    const records = response.headers.get("x-millpond-records");
    // Without the headers, the first page would look like the last.
    if (records === null)
      throw new ApiError(
        response.status,
        "The response has no X-Millpond-Records header. A proxy must forward the node's headers.",
      );
    const page = await response.blob();
    this.pages.push(page);
    this.slowestMs = Math.max(this.slowestMs ?? 0, Date.now() - began);
    this.cursor = response.headers.get("x-millpond-next") ?? undefined;
    this.update({
      status: "running",
      records: this.value.records + Number(records),
      bytes: this.value.bytes + page.size,
    });
  }

  private save(): void {
    const prefix = this.format === "excel" ? EXCEL_PREFIX : "";
    saveFile(new Blob([prefix, ...this.pages.splice(0)], { type: FORMATS[this.format].type }), this.name);
    this.update({ status: "saved" });
    this.cancel();
  }
}

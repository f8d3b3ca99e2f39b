// The export menu and the progress of an export, which continues while the user goes on searching.

import { useEffect } from "preact/hooks";
import { address } from "../address";
import { bytes, number, pluralize } from "../format";
import { Store, useStore } from "../store";
import { menu } from "../ui/dialog";
import { columnsOf } from "./columns";
import { Download, type Format } from "./download";
import type { SearchRequest } from "./records";

const current = new Store<Download | undefined>(undefined);

const isActive = (download?: Download) => download?.value.status === "running" || download?.value.status === "retrying";

export function ExportButton({ search }: { search: SearchRequest }) {
  const download = useStore(current);
  // Every CSV file has the service.
  const columns = columnsOf(address.value.columns).filter((name) => name !== "service_name");
  const choices: [Format, string, string][] = [
    ["ndjson", "NDJSON", "one JSON object per record, with all fields"],
    ["csv", "CSV", `time, tenant, service, level, line, ${columns.join(", ") || "labels, fields"}`],
    ["excel", "Excel", "the same, marked as UTF-8"],
    ["text", "Text", "only the lines"],
  ];
  const start = (format: Format) =>
    current.set(new Download({ ...search, tenant: address.value.tenant ?? "" }, format, columns));
  const items = () =>
    isActive(download)
      ? [<button disabled>Wait for the current export, or cancel it</button>]
      : choices.map(([format, title, contents]) => (
          <button onClick={() => start(format)}>
            <b>{title}</b> <span class="faint">{contents}</span>
          </button>
        ));
  return (
    <button aria-haspopup="dialog" onClick={(event) => menu(event, "Export all records as", items())}>
      Export
    </button>
  );
}

function ProgressView({ download }: { download: Download }) {
  const { status, records, total, bytes: size, errorText } = useStore(download);
  const active = isActive(download);
  useEffect(() => {
    const warn = (event: Event) => active && event.preventDefault();
    addEventListener("beforeunload", warn);
    return () => removeEventListener("beforeunload", warn);
  }, [active]);
  const dismiss = () => {
    download.cancel();
    current.set(undefined);
  };
  const titles = {
    running: "Exporting…",
    retrying: "Exporting, trying again…",
    failed: "The export failed, and no file was saved",
    saved: `Exported ${download.name}`,
  };
  // Records can arrive after they were counted.
  const counted =
    active && total
      ? `${number(records)} of ${pluralize(Math.max(total, records), "record")}`
      : pluralize(records, "record");
  return (
    <section class="export" aria-label="Export">
      <b role="status" class={status === "failed" ? "bad" : ""}>
        {titles[status]}
      </b>
      {active && <progress aria-label="Export progress" max={total || 1} {...(total ? { value: records } : {})} />}
      {(status === "failed" || status === "retrying") && <p>{errorText}</p>}
      <div class="buttons">
        <span class="faint grow">
          {counted}, {bytes(size)}
        </span>
        {status === "failed" && <button onClick={() => download.run()}>Continue</button>}
        <button onClick={dismiss}>{status === "saved" ? "Close" : "Cancel"}</button>
      </div>
    </section>
  );
}

export function ExportProgress() {
  const download = useStore(current);
  // Signing out unmounts this, and the next user must not continue the export.
  useEffect(
    () => () => {
      current.value?.cancel();
      current.set(undefined);
    },
    [],
  );
  return download ? <ProgressView key={download} download={download} /> : null;
}

// Short messages: what was done, and what went wrong.

import { Store, useStore } from "../store";

const SHOWN_MS = 5000;
const notice = new Store("");
let ends = 0;

export function notify(text: string): void {
  notice.set(text);
  clearTimeout(ends);
  ends = window.setTimeout(() => notice.set(""), SHOWN_MS);
}

export const Notices = () => (
  <p class="notice" role="status">
    {useStore(notice)}
  </p>
);

export const Trouble = ({ why }: { why?: string }) =>
  why ? (
    <p class="trouble" role="alert">
      {why}
    </p>
  ) : null;

/** Plain HTTP beyond localhost has no `navigator.clipboard`. */
export function copy(text: string): void {
  const put = (event: ClipboardEvent) => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  const tell = (copied: boolean) => notify(copied ? "Copied" : "The browser did not allow copying");
  if (isSecureContext)
    return void navigator.clipboard.writeText(text).then(
      () => tell(true),
      () => tell(false),
    );
  addEventListener("copy", put);
  tell(document.execCommand("copy"));
  removeEventListener("copy", put);
}

// Notifications and error messages.

import { Store, useStore } from "../store";

const SHOWN_MS = 5000;
const notice = new Store("");
let hideTimer = 0;

export function notify(text: string): void {
  notice.set(text);
  clearTimeout(hideTimer);
  hideTimer = window.setTimeout(() => notice.set(""), SHOWN_MS);
}

export const Notices = () => (
  <p class="notice" role="status">
    {useStore(notice)}
  </p>
);

export const ErrorMessage = ({ why }: { why?: string }) =>
  why ? (
    <p class="error" role="alert">
      {why}
    </p>
  ) : null;

/** Copies to the clipboard. Needs a fallback, because plain HTTP outside localhost has no `navigator.clipboard`. */
export function copy(text: string): void {
  const put = (event: ClipboardEvent) => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  const report = (copied: boolean) => notify(copied ? "Copied" : "The browser did not allow copying");
  if (isSecureContext)
    return void navigator.clipboard.writeText(text).then(
      () => report(true),
      () => report(false),
    );
  addEventListener("copy", put);
  report(document.execCommand("copy"));
  removeEventListener("copy", put);
}

// Runs the search again at an interval.

import { useEffect } from "preact/hooks";
import { address, go } from "../address";
import { pending } from "../api";

const SECONDS: Record<string, number> = { "10s": 10, "1m": 60, "5m": 300 };

/** Skips a turn while the last run goes on, or while the user reads a line, has scrolled, types or uses a dialog. */
export function useRefresh(again: () => void): void {
  const seconds = SECONDS[address.value.refresh ?? ""];
  useEffect(() => {
    if (typeof seconds !== "number") return undefined;
    const isBusy = () =>
      document.hidden ||
      pending.requests > 0 ||
      address.value.line ||
      address.value.tail ||
      document.querySelector("dialog[open], .choices input:focus") ||
      [...document.querySelectorAll(".scroll")].some(({ scrollTop }) => scrollTop > 0);
    const timer = setInterval(() => isBusy() || again(), 1000 * seconds);
    return () => clearInterval(timer);
  }, [seconds]);
}

export const RefreshChoice = () => (
  <select
    aria-label="Refresh"
    value={address.value.refresh ?? ""}
    onChange={(event) => go({ refresh: event.currentTarget.value })}
  >
    <option value="">No refresh</option>
    {Object.keys(SECONDS).map((interval) => (
      <option value={interval}>Every {interval}</option>
    ))}
  </select>
);

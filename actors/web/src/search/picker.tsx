// The time range picker: presets, and a calendar for each end.

import { useState } from "preact/hooks";
import { zone } from "../settings";
import { formatTime, millis, offset } from "../time";
import { close } from "../ui/dialog";
import { ErrorMessage } from "../ui/notice";
import { parseRange, present, type Range } from "./range";

const PRESETS = [
  ["5m", "Last 5 minutes"],
  ["15m", "Last 15 minutes"],
  ["1h", "Last hour"],
  ["6h", "Last 6 hours"],
  ["24h", "Last 24 hours"],
  ["7d", "Last 7 days"],
  ["30d", "Last 30 days"],
  ["today", "Today"],
  ["yesterday", "Yesterday"],
] as const;

interface PickerProps {
  typed: string;
  range?: Range;
  pick: (range: string) => void;
}

export function Picker({ typed, range, pick }: PickerProps) {
  const shown = (at = present()) => formatTime(millis(at), zone.value).slice(0, 19).replace(" ", "T");
  const [errorText, setErrorText] = useState("");
  const choose = (range: string) => {
    close();
    pick(range);
  };
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    const ends = new FormData(event.currentTarget as HTMLFormElement);
    const text = `${ends.get("From")} to ${ends.get("To")}`;
    if (parseRange(text, present(), zone.value)) choose(text);
    else setErrorText("The start must be before the end, and not before 1970.");
  };
  const end = (name: string, at?: bigint) => (
    <label>
      {name}
      <input type="datetime-local" name={name} step={1} required defaultValue={shown(at)} />
    </label>
  );
  return (
    <div class="picker">
      <div class="presets">
        {PRESETS.map(([preset, title]) => (
          <button aria-pressed={preset === typed} onClick={() => choose(preset)}>
            {title}
          </button>
        ))}
      </div>
      <form onSubmit={submit}>
        {end("From", range?.start)}
        {end("To", range?.end)}
        <ErrorMessage why={errorText} />
        <button class="primary">Apply</button>
        <p class="faint">
          Times are in {zone.value === "utc" ? "UTC" : `local time (${offset(Date.now())})`}. You can also type a range,
          such as <code>now-3h</code>, <code>14:00-14:20</code> or <code>2026-12-24</code>.
        </p>
      </form>
    </div>
  );
}

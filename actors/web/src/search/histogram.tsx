// A histogram of the result by level. It makes its own requests, so a failure does not hide the lines.

import { useState } from "preact/hooks";
import { address, go, Link } from "../address";
import { useStore } from "../store";
import { ErrorMessage } from "../ui/notice";
import { useRequest } from "../ui/request";
import { LevelPlot } from "./level-plot";
import { selected, zoomed } from "./links";
import { type Range, stepOf } from "./range";
import type { SearchRequest } from "./records";
import { evaluateSlots, slotsOf } from "./slots";
import { Unusual } from "./unusual";

const BARS_MAX = 100;

/** Reads the `selection` parameter, `start-end` in nanoseconds. One that is left over from another range is ignored. */
function parseSelection(parameter = "", range: Range): Range | undefined {
  const [, start, end] = /^(\d{1,19})-(\d{1,19})$/.exec(parameter) ?? [];
  if (!start || !end) return undefined;
  // A relative range moves, so it can cut off the start of a selection.
  const selection = {
    start: BigInt(start) > range.start ? BigInt(start) : range.start,
    end: BigInt(end) < range.end ? BigInt(end) : range.end,
  };
  return selection.start < selection.end ? selection : undefined;
}

export function Histogram({ search }: { search: SearchRequest }) {
  const { query, range } = search;
  const step = stepOf(range, BARS_MAX);
  const { value: series, errorText } = useRequest(
    (signal) =>
      evaluateSlots((window) => `sum by (detected_level) (count_over_time(${query}${window}))`, range, step, signal),
    [search],
  );
  const selection = parseSelection(useStore(address).selection, range);
  const [comparing, setComparing] = useState(false);
  return (
    <div class="histogram">
      <ErrorMessage why={errorText && `Cannot load the histogram: ${errorText}`} />
      {series && (
        <LevelPlot
          search={search}
          slots={slotsOf(range, step)}
          series={series}
          selection={selection}
          select={(part) => go(selected(part))}
        >
          {selection && (
            <div class="buttons">
              <Link class="chip" to={zoomed(selection)}>
                Zoom in
              </Link>
              <button aria-pressed={comparing} onClick={() => setComparing(!comparing)}>
                What is different here?
              </button>
              <Link class="chip" to={{ selection: "" }} label="Clear the selection">
                ×
              </Link>
            </div>
          )}
        </LevelPlot>
      )}
      {selection && comparing && <Unusual search={search} selection={selection} />}
    </div>
  );
}

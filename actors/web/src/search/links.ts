// The addresses that the charts link to.

import type { Address } from "../address";
import { formatRange, type Range } from "./range";
import { withValue } from "./refine";

/** Changes the search and stays in the current view. */
export const refined = (q: string): Address => ({ q, line: "" });

export const zoomed = (range: Range): Address => ({ range: formatRange(range), selection: "", line: "" });

/** Shows the lines of a search, in the current time range unless another is given. */
export const linesOf = (q: string, range?: Range): Address => ({
  ...refined(q),
  ...(range && zoomed(range)),
  show: "lines",
});

/** Returns a plain search for one service. `service:` would also match a field of that name in other services. */
export const ofService = (service: string): string =>
  withValue({ text: "", plain: true }, "service_name", service, true);

/** Marks a part of the histogram. */
export const selected = ({ start, end }: Range): Address => ({ selection: `${start}-${end}` });

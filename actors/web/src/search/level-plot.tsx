// Line counts over time as bars, stacked by level.

import type { ComponentChildren } from "preact";
import { useMemo } from "preact/hooks";
import { address, go, Link } from "../address";
import { number, pluralize, sum } from "../format";
import { valueAxis } from "./axes";
import { linesOf } from "./links";
import { barPaths } from "./marks";
import { type Cursor, Plot } from "./plot";
import type { Range } from "./range";
import type { SearchRequest } from "./records";
import { withLevel } from "./refine";
import { knownLevel, LEVELS } from "./row";
import { added, type SlotSeries } from "./slots";

interface LevelPlotProps {
  search: SearchRequest;
  slots: Range[];
  /** Counts with the label `detected_level`. */
  series: SlotSeries[];
  select: (range: Range) => void;
  selection?: Range;
  /** Shown at the end of the legend. */
  children?: ComponentChildren;
}

export function LevelPlot({ search, slots, series, select, selection, children }: LevelPlotProps) {
  const { levels, axis, bars } = useMemo(() => {
    const byLevel = Map.groupBy(series, ({ labels }) => knownLevel(labels.detected_level));
    const levels = LEVELS.filter((level) => byLevel.has(level)).map((level) => ({
      level,
      counts: added(slots, byLevel.get(level) ?? []),
    }));
    const axis = valueAxis(added(slots, series), { intervals: 4, integers: true });
    const paths = barPaths(
      slots,
      levels.map(({ counts }) => counts),
      axis,
    );
    // The most severe level is drawn last, so that its minimum height is not covered.
    const bars = levels.map(({ level }, at) => <path class={`bars tone-${level}`} d={paths[at]} />).reverse();
    return { levels, axis, bars };
  }, [series]);
  const legend = (cursor?: Cursor) => {
    const shown = levels.map(({ counts }) => (cursor ? (counts[cursor.slot] ?? 0) : sum(counts)));
    return (
      <>
        <div class="legend">
          <b>{pluralize(sum(shown), "line")}</b>
          {levels.map(({ level }, at) => (
            <Link
              class={`swatch tone-${level}`}
              to={{ ...linesOf(withLevel(search, level)), show: address.value.show ?? "lines" }}
            >
              {level} {number(shown[at] ?? 0)}
            </Link>
          ))}
        </div>
        {children}
      </>
    );
  };
  return (
    <Plot
      label="Histogram"
      slots={slots}
      axis={axis}
      marks={() => bars}
      legend={legend}
      open={(slot) => go(linesOf(search.text, slot))}
      select={select}
      selection={selection}
    />
  );
}

// Several series over time, as lines or stacked bars, with a table as the legend. A click opens the lines of a series.

import { useMemo, useState } from "preact/hooks";
import { type Address, go, Link } from "../address";
import { valueAxis } from "./axes";
import { zoomed } from "./links";
import { barPaths, linePath, stacked } from "./marks";
import { type Cursor, Plot } from "./plot";
import { formatQuantity, type Unit } from "./quantity";
import type { Range } from "./range";
import { knownLevel } from "./row";
import type { SlotSeries } from "./slots";
import { brief } from "./text";

/** The number of `.series-N` colours in charts.css. */
export const COLOURS = 10;

export interface NamedSeries extends SlotSeries {
  name: string;
  /** The value that the table shows while no slot is pointed at. */
  summary?: number;
}

interface SeriesChartProps {
  slots: Range[];
  series: NamedSeries[];
  unit: Unit;
  /** Whether the series are counts, which are drawn as stacked bars. */
  bars?: boolean;
  /** The titles of the columns for `name` and `summary`. */
  titles: [string, string];
  /** Returns the address of the lines behind a series or all series, in a slot or the whole range. */
  linesOf: (series?: NamedSeries, slot?: Range) => Address;
}

export function SeriesChart({ slots, series, unit, bars, titles, linesOf }: SeriesChartProps) {
  // Levels keep the colours that they have in the histogram.
  const areLevels = series.every(({ labels }) => Object.keys(labels).join() === "detected_level");
  const colour = (at: number) =>
    areLevels ? `tone-${knownLevel(series[at]?.labels.detected_level)}` : `series-${at % COLOURS}`;
  const [hovered, setHovered] = useState<number>();
  const { axis, heights, paths, extremes } = useMemo(() => {
    const layers = series.map(({ points }) => points);
    const heights = bars ? stacked(layers) : layers;
    const axis = valueAxis(heights.flat(), { intervals: 6, unit, integers: bars });
    const paths = bars ? barPaths(slots, layers, axis) : layers.map((points) => linePath(slots, points, axis));
    const extremes = layers.map((points) => {
      const values = points.map((value) => value ?? NaN).filter(Number.isFinite);
      // The lowest count would only reflect the partial slots at the ends.
      return (bars ? [Math.max] : [Math.min, Math.max]).map((pick) => (values.length ? pick(...values) : undefined));
    });
    return { axis, heights, paths, extremes };
  }, [series]);

  /** Returns the index of the bar under the pointer or of the line nearest to it, or -1. */
  const seriesAt = (cursor?: Cursor): number => {
    if (cursor?.y === undefined) return -1;
    const { slot, y } = cursor;
    const above = heights.map((points) => y - axis.y(points[slot] ?? NaN));
    if (bars) return above.findIndex((distance, at) => distance >= 0 && series[at]?.points[slot]);
    const distances = above.map(Math.abs);
    return distances.indexOf(Math.min(...distances.filter(Number.isFinite)));
  };
  const marks = (cursor?: Cursor) => {
    const active = hovered ?? seriesAt(cursor);
    return paths.map((path, at) => (
      <path
        class={`${bars ? "bars" : "curve"} ${colour(at)} ${active >= 0 && active !== at ? "dimmed" : ""}`}
        d={path}
      />
    ));
  };
  const legend = (cursor?: Cursor) => {
    const active = seriesAt(cursor);
    return (
      <table class="listing series">
        <thead>
          <tr>
            <th class="wide">{brief(titles[0])}</th>
            <th>{cursor ? "At cursor" : titles[1]}</th>
            {!bars && <th>Lowest</th>}
            <th>Highest</th>
          </tr>
        </thead>
        <tbody onPointerLeave={() => setHovered(undefined)}>
          {series.map((one, at) => (
            <tr class={at === active ? "active" : undefined} onPointerEnter={() => setHovered(at)}>
              <td class="wide">
                <Link class={`quiet swatch ${colour(at)}`} to={linesOf(one)}>
                  {brief(one.name)}
                </Link>
              </td>
              {[cursor ? one.points[cursor.slot] : one.summary, ...(extremes[at] ?? [])].map((value) => (
                <td>{formatQuantity(value, unit)}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    );
  };
  return (
    <div class="chart">
      <Plot
        label="Chart"
        slots={slots}
        axis={axis}
        marks={marks}
        legend={legend}
        open={(slot, cursor) => go(linesOf(series[seriesAt(cursor)], slot))}
        select={(range) => go(zoomed(range))}
      />
    </div>
  );
}

// A table of line patterns with their counts and trends.

import { type Address, Link } from "../address";
import { number } from "../format";
import { endsTextSelection } from "../ui/keys";
import { linesOf, ofService, refined } from "./links";
import { Sparkline } from "./marks";
import type { SearchRequest } from "./records";
import { withLevel, withPattern } from "./refine";
import { knownLevel } from "./row";
import { brief, truncate, visible } from "./text";

const PATTERN_SHOWN = 400;

export interface Pattern {
  pattern: string;
  level: string;
  service?: string;
  count: number;
  counts: number[];
  previous: number;
  trend: "new" | "growing" | "falling" | "steady";
}

export interface PatternCounts {
  records: number;
  /** The number of records that are in no listed pattern. */
  other: number;
  patterns: Pattern[];
}

export const isRising = ({ trend }: Pattern): boolean => trend === "new" || trend === "growing";

/** Narrows the search by everything that sets the pattern apart, so that the lines match its count. */
function linesOfPattern({ text, plain }: SearchRequest, { pattern, level, service }: Pattern): Address {
  const scope = service === undefined ? text : ofService(service);
  return linesOf(withPattern({ text: withLevel({ text: scope, plain }, knownLevel(level)), plain }, pattern, true));
}

function Template({ pattern }: { pattern: string }) {
  const parts = truncate(pattern, PATTERN_SHOWN).split(/(<[_#*]>)/);
  return (
    <code>
      {parts.map((part, at) => (at % 2 ? <span class="variable">{part}</span> : visible(part)))}
      {pattern.length > PATTERN_SHOWN && "…"}
      {!pattern.trim() && <span class="faint">empty line</span>}
    </code>
  );
}

function Trend({ pattern: { trend, count, previous } }: { pattern: Pattern }) {
  const text = {
    new: "new",
    growing: `growing ×${number(Math.round(count / previous))}`,
    falling: "falling",
    steady: "steady",
  }[trend];
  return (
    <span class={`trend trend-${trend}`} title={`${number(previous)} in the period before`}>
      {text}
    </span>
  );
}

interface PatternTableProps {
  search: SearchRequest;
  patterns: Pattern[];
  /** Whether each row has links that include or exclude its pattern. */
  filters?: boolean;
}

export function PatternTable({ search, patterns, filters }: PatternTableProps) {
  // Selecting part of a pattern must not follow its link.
  const keepSelection = (event: MouseEvent) => {
    if (!endsTextSelection(event)) return;
    event.preventDefault();
    event.stopPropagation();
  };
  const row = (one: Pattern) => {
    const [level, name] = [knownLevel(one.level), truncate(one.pattern, 80)];
    return (
      <tr>
        <td class="wide pattern" onClickCapture={keepSelection}>
          <Link class="quiet" to={linesOfPattern(search, one)}>
            {one.service !== undefined && <b>{brief(one.service)} </b>}
            <Template pattern={one.pattern} />
          </Link>
        </td>
        <td class={`left level-${level}`}>{level === "unknown" ? "" : level}</td>
        <td class="left">
          <Trend pattern={one} />
        </td>
        <td class="spark">
          <Sparkline class={`tone-${level}`} values={one.counts} />
        </td>
        <td>{number(one.count)}</td>
        {filters && (
          <td class="filters">
            <Link class="chip" to={linesOf(withPattern(search, one.pattern, true))} label={`Include ${name}`}>
              Include
            </Link>
            <Link class="chip" to={refined(withPattern(search, one.pattern, false))} label={`Exclude ${name}`}>
              Exclude
            </Link>
          </td>
        )}
      </tr>
    );
  };
  return (
    <table class="listing patterns">
      <thead>
        <tr>
          <th class="wide">Pattern</th>
          <th class="left">Level</th>
          <th class="left">Trend</th>
          <th class="left">Over time</th>
          <th>Lines</th>
          {filters && (
            <th>
              <span class="visually-hidden">Filter</span>
            </th>
          )}
        </tr>
      </thead>
      <tbody>{patterns.map(row)}</tbody>
    </table>
  );
}

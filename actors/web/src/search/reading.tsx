// How the node reads a plain search: its terms, and the rewrite of another product's syntax.

import { createContext } from "preact";
import { address, type Address, href, Link, replace } from "../address";
import { searchRequest } from "../api";
import { zone } from "../settings";
import { formatRfc3339, SECOND } from "../time";
import { fetchNames } from "./complete";
import { UNGROUPED } from "./grouping";
import { refined } from "./links";
import { asLogql } from "./logql";
import { formatRange, formatStep, isRelative, parseRange, present, type Range, stepOf } from "./range";
import { hasRecord, type SearchRequest } from "./records";
import { phrase, withinValue } from "./refine";
import { brief, truncate } from "./text";

const INTERVALS_MAX = 60;
const WILDCARD_NAME = /^([^*]+?)\\?\*:$/;
export const WHOLE_VALUE = "A term compares the whole value; Kibana’s match of its words is not supported.";
export const WITHIN_VALUE = "Find it within the value";

/** A part of a search that is not a term. Each has one member. */
interface Note {
  /** Stages of LogQL that follow the search. */
  stages?: string;
  head?: number;
  stats?: { measures: string; by: string };
  /** Empty if any will do. */
  interval?: string;
  having?: string;
  columns?: string;
  distinct?: string;
  sort?: { by: string; ascending: boolean };
  earliest?: string;
  latest?: string;
  time_range?: string;
  /** A name with a wildcard. */
  names?: string;
  unsupported?: string;
}

export interface Reading {
  /** The parts that a record must all match. */
  terms: string[];
  rewrite?: { search: string; notes: Note[]; doubtful: boolean } | null;
}

/** The search whose result is shown, with its terms if it is a plain search. */
export const ShownSearch = createContext<{ search?: SearchRequest; terms?: string[] }>({});

/** The last rewrite that replaced the search, with the address that it replaced. */
let applied: { q: string; before: Address; messages: string[] } | undefined;

const asKey = (names: string) => names.replace(/[.@-]/g, "_");

/** Returns the time range as it would be typed, or undefined if an end cannot be read. */
function rangeOf(earliest: string | undefined, latest: string | undefined, shown: Range): string | undefined {
  if (!latest && earliest && /^-\d+[smhd]$/.test(earliest)) return earliest.slice(1);
  const ends = [earliest ?? formatRfc3339(shown.start, "utc"), latest ?? "now"];
  const typed = ends.map((end) => end.replace(/^(\d\d)\/(\d\d)\/(\d{4})[: ]/, "$3-$1-$2 ")).join(" to ");
  const range = parseRange(typed, present(), zone.value);
  // Equal ends name one second. A single time is read as the middle of a range.
  const around = !range && earliest === latest && parseRange(typed.split(" to ")[0] ?? "", present(), zone.value);
  const middle = around && (around.start + around.end) / 2n;
  if (middle) return formatRange({ start: middle, end: middle + SECOND });
  return range && (isRelative(typed) || latest === undefined ? typed : formatRange(range));
}

function translate(
  { search, notes }: NonNullable<Reading["rewrite"]>,
  range: Range,
): { change: Address; messages: string[] } {
  const {
    head,
    stats,
    interval,
    having = "",
    columns,
    distinct,
    sort,
    earliest,
    latest,
  }: Note = Object.assign({}, ...notes);
  const messages = notes.flatMap(({ unsupported, time_range, names }) => [
    ...(names
      ? [
          `“${names}” stands for the names in the newest records; older ones may have others. In a name, “.” equals “_”.`,
        ]
      : []),
    ...(unsupported
      ? [
          `“${unsupported}” ${WILDCARD_NAME.test(unsupported) ? "fits no name of the newest records, or too many" : "is not supported"}, and was left out.`,
        ]
      : []),
    ...(time_range ? [`This form of “${time_range}” is not supported; set the time range instead.`] : []),
  ]);
  const stages = notes.flatMap((note) => note.stages ?? []).join(" ");
  const change: Address = {
    q: stages ? `${asLogql(search)} ${stages}` : search,
    literal: "",
    limit: head ? String(head) : "",
  };
  if (!search || stages || sort || columns || head) change.show = "lines";
  if (head && !sort) change.rank = "";
  if (distinct) Object.assign(change, { show: "lines", rank: "", order: "newest", distinct: asKey(distinct) });
  const times = earliest || latest ? rangeOf(earliest, latest, range) : "";
  if (times) change.range = times;
  if (times === undefined)
    messages.push(
      "This form of “earliest” or “latest” is not supported, or the range is empty; set the time range instead.",
    );
  if (columns) change.columns = asKey(columns);
  if (sort?.by === "_time") Object.assign(change, { rank: "", order: sort.ascending ? "oldest" : "newest" });
  else if (sort) Object.assign(change, { rank: stats ? "" : asKey(sort.by), ascending: sort.ascending ? "true" : "" });
  if (stats) {
    const isColumn = sort !== undefined && `${stats.measures},${stats.by}`.split(",").includes(sort.by);
    if (sort && !isColumn) messages.push(`Sorting statistics by “${sort.by}” is not supported.`);
    const covered = (times && parseRange(times, present(), "utc")) || range;
    const step = interval === "" ? formatStep(stepOf(covered, INTERVALS_MAX)) : (interval ?? "");
    const order = isColumn ? { sort: sort.by } : { sort: "", ascending: "" };
    Object.assign(change, {
      show: "table",
      by: stats.by || UNGROUPED,
      measures: stats.measures,
      step,
      having,
      ...order,
    });
  } else if (interval) messages.push("“| bin” is not supported without statistics by _time, and was left out.");
  return { change, messages: [...new Set(messages)] };
}

/** Returns the known names that start like a name with a wildcard. */
async function namesFor(rewrite: NonNullable<Reading["rewrite"]>, shown: Range, signal: AbortSignal): Promise<string> {
  const starts = rewrite.notes.flatMap((note) => WILDCARD_NAME.exec(note.unsupported ?? "")?.[1] ?? []);
  if (starts.length === 0) return "";
  const range = parseRange(translate(rewrite, shown).change.range ?? "", present(), zone.value) ?? shown;
  // The other terms may narrow the search to older records, or be an alternative.
  const known = await Promise.all([...new Set(["", rewrite.search])].map((terms) => fetchNames(terms, range, signal)));
  return known
    .flat()
    .filter((name) => starts.some((start) => asKey(name).startsWith(asKey(start))))
    .join();
}

/** Replaces the search in the address if it needs a rewrite, and then returns undefined. */
export async function read(search: SearchRequest, signal: AbortSignal): Promise<Reading | undefined> {
  const { text } = search;
  let reading = await searchRequest<Reading>("parse", search, {}, signal);
  if (text === applied?.q) return { terms: reading.terms };
  const names = reading.rewrite && (await namesFor(reading.rewrite, search.range, signal));
  if (names) reading = await searchRequest<Reading>("parse", search, { names }, signal);
  if (!reading.rewrite || reading.rewrite.doubtful || address.value.literal) return reading;
  // A pasted line can look like syntax.
  if (await hasRecord(search, phrase(text.trim()), signal).catch(() => false)) return reading;
  signal.throwIfAborted();
  const { change, messages } = translate(reading.rewrite, search.range);
  const before = Object.fromEntries(Object.keys(change).map((key) => [key, address.value[key as keyof Address] ?? ""]));
  applied = { q: change.q ?? "", before, messages };
  replace(href(change));
  return applied.q === text ? { terms: reading.terms } : undefined;
}

/** Undoes what the commands of a rewritten search have set, because it would hide records of the next search. */
export function withoutCommands(text: string): Address {
  const set = Object.entries(applied?.q === text ? applied.before : {});
  return Object.fromEntries(set.filter(([key]) => ["rank", "distinct", "having"].includes(key)));
}

export function RewriteNotice({ search: { text, range }, reading }: { search: SearchRequest; reading?: Reading }) {
  if (reading?.rewrite)
    return (
      <p class="bar">
        This search was read literally.
        <Link to={translate(reading.rewrite, range).change}>Search for what it means in Kibana or Splunk</Link>
        <code>{brief(reading.rewrite.search)}</code>
      </p>
    );
  if (applied?.q !== text) return null;
  return (
    <section class="bar" aria-label="Rewrite">
      <span>
        Rewritten from <code>{brief(applied.before.q ?? "")}</code>
      </span>
      {applied.messages.map((message) => (
        <span class="warn">{message}</span>
      ))}
      <Link to={{ ...applied.before, literal: "1" }}>Search literally</Link>
    </section>
  );
}

/** Names what Kibana reads otherwise although it is also our syntax, with the terms for Kibana's reading. */
function difference(text: string, terms: string[]): { text: string; offer?: [string, string[]] } | undefined {
  const typed = applied?.q === text ? (applied.before.q ?? "") : text;
  const isBare = (word: string) =>
    /^([\w.]+:)?[\p{L}\d][\p{L}\d,]*$/u.test(word) && !/^((and|or|not)$|(service|level):)/i.test(word);
  if (terms.length > 1 && typed.trim().split(/\s+/).every(isBare))
    return {
      text: "A space means AND; Kibana’s implicit OR is not supported.",
      offer: ["Find any of the words", [terms.map((term) => term.replace(/,$/, "")).join(" OR ")]],
    };
  if (text.includes(" AND ") && terms.some((term) => /^[^("]+ OR /.test(term)))
    return { text: "OR binds tighter than AND, as in Splunk; Kibana’s order is not supported without parentheses." };
  if (/\.(raw|keyword): ?"?\w*[A-Z]/.test(typed))
    return { text: "Comparing a keyword in its case is not supported; write := for that." };
  if (/\blevel: ?[<>]=? ?"/.test(typed))
    return { text: "Levels are compared by severity; Kibana’s order of text is not supported." };
  if (terms.includes("message:*"))
    return { text: "Testing for a message is not supported: every record has its line." };
  if (terms.some((term) => /^[\w.]+:\*$/.test(term)) && !/[=|]/.test(typed))
    return { text: "Finding an empty value is not supported: it counts as missing." };
  const at = terms.findIndex((term) => term.includes(" ") && withinValue(term));
  const within = withinValue(terms[at] ?? "");
  return within ? { text: WHOLE_VALUE, offer: [WITHIN_VALUE, terms.with(at, within)] } : undefined;
}

export function TermChips({ typed, terms }: { typed: string; terms: string[] }) {
  const { text, offer } = difference(typed, terms) ?? {};
  if (terms.length < 2 && !text) return null;
  return (
    <div class="bar terms" role="group" aria-label="Terms">
      {terms.map((term, at) => (
        <Link class="chip" to={refined(terms.toSpliced(at, 1).join(" "))} label={`Remove ${truncate(term, 80)}`}>
          <code>{brief(term)}</code> <span aria-hidden>×</span>
        </Link>
      ))}
      {text && (
        <span class="faint" role="note">
          {text}
        </span>
      )}
      {offer && <Link to={refined(offer[1].join(" "))}>{offer[0]}</Link>}
    </div>
  );
}

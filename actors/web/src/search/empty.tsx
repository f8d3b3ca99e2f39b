// An empty result: which term is the cause, and links to the same search over longer time ranges.

import { useContext } from "preact/hooks";
import { address, Link } from "../address";
import { zone } from "../settings";
import { formatTime, millis } from "../time";
import { useRequest } from "../ui/request";
import { fetchNames } from "./complete";
import { appended, Lines } from "./lines";
import { refined } from "./links";
import { DEFAULT_RANGE, parseRange, present } from "./range";
import { ShownSearch, WHOLE_VALUE, WITHIN_VALUE } from "./reading";
import { fetchPage, hasRecord, searchOf, type SearchRequest } from "./records";
import { withinValue } from "./refine";
import { brief } from "./text";
import { widened } from "./words";

const WIDER = [
  ["24h", "Last 24 hours"],
  ["7d", "Last 7 days"],
  ["30d", "Last 30 days"],
  ["0 to now", "All time"],
] as const;

/** Each term costs a search of the range. */
const TERMS_TRIED = 8;
const NEAR_LINES = 50;
const NAME = /^(?!(?:message|level|service|@pattern)\W)[\p{L}_@][\w.@\p{L}-]*(?=:(?!\/\/|:)|[=<>]|!=)/u;

/** Counts the characters to insert, remove or replace. */
function distance(one: string, other: string): number {
  let row = Array.from({ length: other.length + 1 }, (_, at) => at);
  for (const [line, character] of one.split("").entries()) {
    let left = line + 1;
    const cost = (at: number) =>
      Math.min(left + 1, (row[at + 1] ?? 0) + 1, (row[at] ?? 0) + Number(character !== other[at]));
    row = [left, ...other.split("").map((_, at) => (left = cost(at)))];
  }
  return row.at(-1) ?? 0;
}

function nearest(name: string, known: string[]): string | undefined {
  const bare = (text: string) =>
    text
      .toLowerCase()
      .replace(/[._@-]/g, "")
      .slice(0, 100);
  const score = (other: string) =>
    bare(other).endsWith(bare(name)) || bare(other).startsWith(bare(name)) ? 1 : distance(bare(name), bare(other));
  const close = known.filter((other) => score(other) <= Math.max(name.length / 3, name.length > 3 ? 2 : 1));
  return close.sort((one, other) => score(one) - score(other) || one.length - other.length)[0];
}

async function diagnose(search: SearchRequest, terms: string[], signal: AbortSignal) {
  if (!(await hasRecord(search, "", signal))) return <p>This time range has no records at all.</p>;
  for (const [at, term] of terms.slice(0, TERMS_TRIED).entries()) {
    if (terms.length > 1 && (await hasRecord(search, term, signal))) continue;
    const name = NAME.exec(term)?.[0];
    const isUnknown = name !== undefined && !(await hasRecord(search, `${name}:*`, signal));
    const meant = isUnknown
      ? nearest(name, await fetchNames(terms.slice(0, at).join(" "), search.range, signal))
      : undefined;
    // The chips have the note for a value with spaces.
    const within = isUnknown || term.includes(" ") ? undefined : withinValue(term);
    const isWithin = within !== undefined && (await hasRecord(search, within, signal));
    // East Asian keyboards type a full-width colon.
    const narrow = term.replace(/^([\p{L}\w.]+)：/u, "$1:");
    const isWide = narrow !== term && (await hasRecord(search, narrow, signal));
    const replaced = (...by: string[]) => refined(terms.toSpliced(at, 1, ...by).join(" "));
    return (
      <p class="buttons">
        <span>
          No record {isUnknown ? "has the name" : "matches"} <code>{brief(isUnknown ? name : term)}</code>.
        </span>
        {isWithin && <span role="note">{WHOLE_VALUE}</span>}
        {isWithin && <Link to={replaced(within)}>{WITHIN_VALUE}</Link>}
        {isWide && <Link to={replaced(narrow)}>Use {brief(narrow)}</Link>}
        {name && meant && <Link to={replaced(meant + term.slice(name.length))}>Use {brief(meant)}</Link>}
        {terms.length > 1 && <Link to={replaced()}>Search without it</Link>}
      </p>
    );
  }
  const tried = terms.length > TERMS_TRIED ? `of the first ${TERMS_TRIED} terms` : "term";
  return <p>Each {tried} matches some records, but no record matches all terms.</p>;
}

/** Returns the records that Kibana would find, because one term's value is a word of theirs. */
async function fetchNear(search: SearchRequest, terms: string[], signal: AbortSignal) {
  for (const at of terms.slice(0, TERMS_TRIED).keys()) {
    const q = (await widened(search, terms, signal, at))?.join(" ");
    if (q)
      return {
        q,
        term: terms[at] ?? "",
        ...(await fetchPage(searchOf(q, search.range, search.oldestFirst), { limit: NEAR_LINES }, signal)),
      };
  }
  return undefined;
}

/** The search itself stays exact, because it may be saved, exported or made into a rule. */
function NearMatches() {
  const { search, terms } = useContext(ShownSearch);
  const { value: near } = useRequest(
    async (signal) => search && terms && fetchNear(search, terms, signal),
    [search, terms],
  );
  if (!near) return null;
  return (
    <section class="scroll" aria-label="Near matches">
      <p class="bar">
        <span role="note">
          These records do not match <code>{brief(near.term)}</code>, but have the word within that value.
          {near.next && ` Only ${NEAR_LINES} are shown.`}
        </span>
        <Link to={refined(near.q)}>Search for them</Link>
      </p>
      <Lines blocks={appended([], near.lines)} highlight={near.highlight} />
    </section>
  );
}

export function NothingFound({ why }: { why?: string }) {
  const { search, terms } = useContext(ShownSearch);
  const { value: cause } = useRequest(
    async (signal) => (search && terms?.length ? diagnose(search, terms, signal) : undefined),
    [search, terms],
  );
  const time = (at: bigint) => formatTime(millis(at), zone.value).slice(0, 19);
  const now = present();
  const startOf = (range: string) => parseRange(range, now, zone.value)?.start ?? 0n;
  const wider = WIDER.filter(([range]) => startOf(range) < startOf(address.value.range ?? DEFAULT_RANGE));
  return (
    <>
      <div class="nothing">
        <h2>Nothing was found in this time range</h2>
        {search && (
          <p class="faint">
            {time(search.range.start)} to {time(search.range.end)}, {zone.value === "utc" ? "UTC" : "local time"}
          </p>
        )}
        {cause}
        {why && <p class="faint">{why}</p>}
        <p class="buttons">
          {wider.map(([range, title]) => (
            <Link class="chip" to={{ range, selection: "" }}>
              {title}
            </Link>
          ))}
        </p>
      </div>
      <NearMatches />
    </>
  );
}

// Kibana and Splunk search for whole words, whereas a term here is any part of a text, or a whole value. These notes appear if that matters.

import { useContext, useMemo } from "preact/hooks";
import { Link } from "../address";
import { useRequest } from "../ui/request";
import { refined } from "./links";
import { ShownSearch, WHOLE_VALUE, WITHIN_VALUE } from "./reading";
import { hasRecord, type Line, type SearchRequest } from "./records";
import { brief } from "./text";

const TOKEN = /[^\s()"]+:\([^)]*\)|(?:"(?:[^"\\]|\\.)*"|[^\s()"])+/g;
const WORDS = /^(?!OR$|AND$)(?:([a-zA-Z]+)(\*)?|"([a-zA-Z][a-zA-Z ]*)"|message:\*([a-zA-Z]+)\*)$/;
const NAMED = /^(?!(?:level|service|service_name|message|@pattern):)([a-z_@][\w.-]*):[a-z]+$/i;

/** Returns the words that a term looks for, and the expression that finds them only as a whole. */
function wordsOf(term: string): { words: string; whole: string } | undefined {
  const [, word, isPrefix, phrase, inMessage] = WORDS.exec(term) ?? [];
  const words = word ?? phrase?.trim() ?? inMessage;
  return words ? { words, whole: `\\b${words}${isPrefix ? "" : "\\b"}` } : undefined;
}

/** Returns a longer word to which one of the lines owes its match. */
function longerWord(text: string, lines: Line[]): string | undefined {
  for (const { words, whole } of (text.match(TOKEN) ?? []).flatMap((term) => wordsOf(term) ?? [])) {
    const [isWhole, longer] = [new RegExp(whole, "i"), new RegExp(`\\w{0,40}${words}\\w{0,40}`, "i")];
    const part = new RegExp(words, "i");
    const line = lines.find((line) => part.test(line.text) && !isWhole.test(line.text));
    if (line) return longer.exec(line.text)?.[0];
  }
  return undefined;
}

/** Reads `name:word`, or alternatives of one name. */
function valuesOf(term: string): { name: string; words: string[] } | undefined {
  const parts = term.replace(/^\((.*)\)$/, "$1").split(" OR ");
  const name = NAMED.exec(parts[0] ?? "")?.[1];
  if (!name || parts.some((part) => NAMED.exec(part)?.[1] !== name)) return undefined;
  return { name, words: parts.map((part) => part.slice(name.length + 1)) };
}

/** Returns the terms with which more records are found, because they have one term's value as a word of theirs. */
export async function widened(
  search: SearchRequest,
  terms: string[],
  signal: AbortSignal,
  at = terms.findIndex((term) => valuesOf(term)),
): Promise<string[] | undefined> {
  const { name, words } = valuesOf(terms[at] ?? "") ?? {};
  if (!words) return undefined;
  const wider = terms.with(at, `${name}:~"(?i)\\b(?:${words.join("|")})\\b"`);
  // The words come first, because they are quicker to test.
  return (await hasRecord(search, `${words.join(" OR ")} -(${terms[at]}) ${wider.join(" ")}`, signal))
    ? wider
    : undefined;
}

export function WordNotes({ lines }: { lines: Line[] }) {
  const { search, terms } = useContext(ShownSearch);
  const text = terms?.join(" ") ?? "";
  const longer = useMemo(() => longerWord(text, lines), [text, lines]);
  const { value: wider } = useRequest(
    async (signal) => search && terms && widened(search, terms, signal),
    [search, terms],
  );
  const asWhole = (term: string) => (wordsOf(term) ? `~"(?i)${wordsOf(term)?.whole}"` : term);
  return (
    <>
      {longer && (
        <p class="bar faint">
          <span role="note">
            A word is also found within a longer word, such as <code>{brief(longer)}</code>.
          </span>
          <Link to={refined(text.replace(TOKEN, asWhole))}>Find whole words in the line</Link>
        </p>
      )}
      {wider && (
        <p class="bar faint">
          <span role="note">{WHOLE_VALUE}</span>
          <Link to={refined(wider.join(" "))}>{WITHIN_VALUE}</Link>
        </p>
      )}
    </>
  );
}

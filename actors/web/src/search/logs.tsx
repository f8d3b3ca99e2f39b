// The result of a log query: histogram, lines and fields. Fetches more lines as the list is scrolled.

import { useEffect, useMemo, useState } from "preact/hooks";
import { address } from "../address";
import { messageOf } from "../api";
import { pluralize, number } from "../format";
import { ErrorMessage } from "../ui/notice";
import { QueryStatsView } from "./explain";
import { Fields } from "./fields";
import { Histogram } from "./histogram";
import { appended, type Block, countOf, Lines, timeOf } from "./lines";
import { type Line, PAGE_MAX, Pager, type SearchRequest } from "./records";

const FIRST_PAGE = 500;
const LINES_MAX = 100_000;

export function Logs({ search, fail }: { search: SearchRequest; fail: (why: string) => void }) {
  const pager = useMemo(() => new Pager(search), []);
  const [{ blocks, first }, setFetched] = useState<{ blocks: Block[]; first?: Line[] }>({ blocks: [] });
  const [{ wanted, errorText }, setWanted] = useState<{ wanted: number; errorText?: string }>({ wanted: 1 });
  const [linkedTime] = useState(timeOf(address.value.line));
  const [count, { rest, queryStats, skipped }] = [countOf(blocks), pager];
  const hasMore = rest !== undefined && count < LINES_MAX;
  const isFetching = hasMore && !errorText && (count < wanted || (rest.start <= linkedTime && linkedTime < rest.end));
  useEffect(() => {
    if (!isFetching) return undefined;
    const request = new AbortController();
    pager.next(first ? PAGE_MAX : FIRST_PAGE, request.signal).then(
      (lines) => setFetched({ blocks: appended(blocks, lines), first: first ?? lines }),
      (error) =>
        request.signal.aborted ||
        (first ? setWanted({ wanted: 0, errorText: messageOf(error) }) : fail(messageOf(error))),
    );
    return () => request.abort();
  }, [isFetching, blocks]);
  const scrolled = ({ currentTarget }: Event) => {
    const { scrollTop, scrollHeight, clientHeight } = currentTarget as Element;
    if (hasMore && !isFetching && !errorText && scrollHeight - scrollTop < 3 * clientHeight)
      setWanted({ wanted: count + 1 });
  };
  const end = !rest
    ? "End of results."
    : hasMore
      ? "Fetching more…"
      : "Display limit reached. Narrow the time range or the query.";
  return (
    <>
      <Histogram search={search} />
      {first && queryStats ? (
        <QueryStatsView found={`${pluralize(count, "line")} shown`} queryStats={queryStats} empty={count === 0}>
          {hasMore && (
            <button disabled={isFetching} onClick={() => setWanted({ wanted: LINES_MAX })}>
              Fetch up to {number(LINES_MAX)}
            </button>
          )}
        </QueryStatsView>
      ) : (
        <p class="empty">Searching…</p>
      )}
      <ErrorMessage
        why={
          errorText ??
          (skipped
            ? `${number(PAGE_MAX)} lines have the same timestamp. Any further lines with that timestamp are omitted: narrow the query.`
            : "")
        }
      />
      {first && count > 0 && (
        <div class="split">
          <div class="scroll" onScroll={scrolled}>
            <Lines blocks={blocks} />
            <p class="empty">{!errorText && end}</p>
          </div>
          <div class="side">
            <Fields search={search} lines={first} />
          </div>
        </div>
      )}
    </>
  );
}

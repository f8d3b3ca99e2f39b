// The answer to a log query: histogram, lines and fields. More lines are fetched as the list is scrolled.

import { useEffect, useMemo, useState } from "preact/hooks";
import { address } from "../address";
import { messageOf } from "../api";
import { counted, number } from "../format";
import { Trouble } from "../ui/notice";
import { CostView } from "./explain";
import { Fields } from "./fields";
import { Histogram } from "./histogram";
import { appended, type Block, countOf, Lines, timeOf } from "./lines";
import { type Line, PAGE_MAX, Pager, type Question } from "./records";

const FIRST_PAGE = 500;
const LINES_MAX = 100_000;

export function Logs({ question, fail }: { question: Question; fail: (why: string) => void }) {
  const pager = useMemo(() => new Pager(question), []);
  const [{ blocks, first }, setFetched] = useState<{ blocks: Block[]; first?: Line[] }>({ blocks: [] });
  const [{ wanted, trouble }, want] = useState<{ wanted: number; trouble?: string }>({ wanted: 1 });
  const [named] = useState(timeOf(address.value.line));
  const [count, { rest, cost, skipped }] = [countOf(blocks), pager];
  const hasMore = rest !== undefined && count < LINES_MAX;
  const fetches = hasMore && !trouble && (count < wanted || (rest.start <= named && named < rest.end));
  useEffect(() => {
    if (!fetches) return undefined;
    const request = new AbortController();
    pager.next(first ? PAGE_MAX : FIRST_PAGE, request.signal).then(
      (lines) => setFetched({ blocks: appended(blocks, lines), first: first ?? lines }),
      (error) =>
        request.signal.aborted || (first ? want({ wanted: 0, trouble: messageOf(error) }) : fail(messageOf(error))),
    );
    return () => request.abort();
  }, [fetches, blocks]);
  const scrolled = ({ currentTarget }: Event) => {
    const { scrollTop, scrollHeight, clientHeight } = currentTarget as Element;
    if (hasMore && !fetches && !trouble && scrollHeight - scrollTop < 3 * clientHeight) want({ wanted: count + 1 });
  };
  const end = !rest
    ? "These are all lines."
    : hasMore
      ? "Fetching more…"
      : "No more are shown. Narrow the range or the query.";
  return (
    <>
      <Histogram question={question} />
      {first && cost ? (
        <CostView found={`${counted(count, "line")} shown`} cost={cost} empty={count === 0}>
          {hasMore && (
            <button disabled={fetches} onClick={() => want({ wanted: LINES_MAX })}>
              Fetch up to {number(LINES_MAX)}
            </button>
          )}
        </CostView>
      ) : (
        <p class="empty">Searching…</p>
      )}
      <Trouble
        why={
          trouble ??
          (skipped
            ? `${number(PAGE_MAX)} lines have the very same time. Any more of that time are left out: narrow the query.`
            : "")
        }
      />
      {first && count > 0 && (
        <div class="split">
          <div class="scroll" onScroll={scrolled}>
            <Lines blocks={blocks} />
            <p class="empty">{!trouble && end}</p>
          </div>
          <div class="side">
            <Fields question={question} lines={first} />
          </div>
        </div>
      )}
    </>
  );
}

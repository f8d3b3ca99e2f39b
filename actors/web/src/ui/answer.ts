// The answer to a request, as a component waits for it.

import { useEffect, useMemo, useState } from "preact/hooks";
import { messageOf } from "../api";

export interface Answer<T> {
  value?: T;
  trouble?: string;
}

/** Asks again when an input changes. The earlier request is cancelled, and its answer is never shown. */
export function useAnswer<T>(ask: (signal: AbortSignal) => Promise<T>, inputs: unknown[]): Answer<T> {
  const request = useMemo(() => new AbortController(), inputs);
  const [answer, setAnswer] = useState<Answer<T> & { request?: AbortController }>({});
  useEffect(() => {
    const settle = (outcome: Answer<T>) => request.signal.aborted || setAnswer({ ...outcome, request });
    ask(request.signal).then(
      (value) => settle({ value }),
      (error) => settle({ trouble: messageOf(error) }),
    );
    return () => request.abort();
  }, [request]);
  return answer.request === request ? answer : {};
}

// A hook that repeats a request while the tab is visible.

import { useEffect, useMemo, useState } from "preact/hooks";
import { messageOf } from "../api";

interface PollState<T> {
  value?: T;
  errorText?: string;
}

/**
 * Waits `pauseMs` between a response and the next request. The last value is kept after an error.
 * A change of `subject` discards the value, and a change of `version` only requests it again at once.
 */
export function usePoll<T>(
  send: (signal: AbortSignal) => Promise<T>,
  pauseMs: number,
  subject: unknown[],
  version: unknown,
): PollState<T> {
  const state = useMemo<PollState<T>>(() => ({}), subject);
  const [, rerender] = useState({});
  useEffect(() => {
    const stopped = new AbortController();
    const { signal } = stopped;
    let timer = 0;
    const poll = async () => {
      if (document.hidden) return document.addEventListener("visibilitychange", poll, { once: true, signal });
      const outcome = await send(signal).then(
        (value) => ({ value, errorText: undefined }),
        (error) => ({ errorText: messageOf(error) }),
      );
      if (signal.aborted) return;
      Object.assign(state, outcome);
      rerender({});
      timer = window.setTimeout(poll, pauseMs);
    };
    void poll();
    return () => {
      stopped.abort();
      clearTimeout(timer);
    };
  }, [state, version]);
  return state;
}

// A hook that runs a request and returns its result or error.

import { useEffect, useMemo, useState } from "preact/hooks";
import { messageOf } from "../api";

export interface RequestState<T> {
  value?: T;
  error?: unknown;
  errorText?: string;
}

/** Reruns the request when an input changes. The previous request is aborted and its result is ignored. */
export function useRequest<T>(send: (signal: AbortSignal) => Promise<T>, inputs: unknown[]): RequestState<T> {
  const request = useMemo(() => new AbortController(), inputs);
  const [state, setState] = useState<RequestState<T> & { request?: AbortController }>({});
  useEffect(() => {
    const settle = (outcome: RequestState<T>) => request.signal.aborted || setState({ ...outcome, request });
    send(request.signal).then(
      (value) => settle({ value }),
      (error) => settle({ error, errorText: messageOf(error) }),
    );
    return () => request.abort();
  }, [request]);
  return state.request === request ? state : {};
}

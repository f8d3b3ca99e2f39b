// An observable value that components can subscribe to.

import { useLayoutEffect, useState } from "preact/hooks";

export class Store<T> {
  private readonly listeners = new Set<() => void>();

  constructor(public value: T) {}

  /** Notifies all listeners, even if the value is the same object. */
  set(value: T): void {
    this.value = value;
    this.listeners.forEach((listener) => listener());
  }

  listen(listener: () => void): () => void {
    this.listeners.add(listener);
    return () => this.listeners.delete(listener);
  }
}

export function useStore<T>(store: Store<T>): T {
  const [, rerender] = useState({});
  useLayoutEffect(() => store.listen(() => rerender({})), [store]);
  return store.value;
}

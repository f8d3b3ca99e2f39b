// Keeps a view of the cluster up to date, and says when it is not.

import type { FunctionComponent } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";
import { Store, useStore } from "../store";
import { Feed } from "./feed";
import { Model, type Node } from "./model";

export function Watched({ view: View }: { view: FunctionComponent<{ model: Model }> }) {
  const [store] = useState(() => new Store(new Model()));
  const model = useStore(store);
  useLayoutEffect(() => {
    const feed = new Feed(store);
    return () => feed.stop();
  }, []);
  const others = model.nodes.filter(
    ({ id, member }) => id !== model.cluster?.seen_from && member?.url?.startsWith("http"),
  );
  return (
    <>
      {model.trouble && (
        <p class="trouble" role="alert">
          Not live: this is the last known state. {model.trouble}
          {others.map((node) => [" ", <a href={`${node.member?.url}/${location.search}`}>{node.name}</a>])}
        </p>
      )}
      {model.cluster ? <View model={model} /> : <p class="empty">Connecting…</p>}
    </>
  );
}

/** The first row of a grid with a column for each node. */
export const NodeColumns = ({ first, nodes }: { first: string; nodes: Node[] }) => (
  <div role="row" class="head">
    <div role="columnheader">{first}</div>
    {nodes.map((node) => (
      <div role="columnheader" title={node.silent}>
        {node.name} {node.silent && <span class="bad">{node.lastSeen}</span>}
      </div>
    ))}
  </div>
);

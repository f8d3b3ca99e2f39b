// Dialogs for cluster changes. Each describes its effect and runs only after confirmation.

import { useState } from "preact/hooks";
import { get, post } from "../api";
import { bytes, pluralize, sum } from "../format";
import type { Model, Node } from "../live/model";
import type { ProposedMove } from "../live/wire";
import { useRequest } from "../ui/request";
import { Confirm, show } from "../ui/dialog";
import { ErrorMessage } from "../ui/notice";
import { route } from "./moves";
import { shardsOnNode, type Shard, shards } from "./shards";

const postAction = (path: string, body: object, done: string) => () => post(`api/v1/${path}`, body).then(() => done);

const describeReplicas = (some: Shard[]) =>
  `${pluralize(some.length, "replica")} with ${bytes(sum(some.map((shard) => shard.bytes)))}`;

/** Returns the nodes that could host a new replica of the shard. */
const candidateNodes = (model: Model, { placement }: Shard): Node[] =>
  model.nodes.filter(
    ({ id, member, status }) =>
      member?.state === "active" &&
      ["self", "connected"].includes(member.link) &&
      status?.disk.mark !== "refusing" &&
      !placement.nodes.includes(id),
  );

export function confirmDrain(model: Model, node: Node): void {
  const held = shardsOnNode(shards(model), node);
  const { going = [], staying = [] } = Object.groupBy(held, (shard) =>
    candidateNodes(model, shard).length ? "going" : "staying",
  );
  const targets = new Set(going.flatMap((shard) => candidateNodes(model, shard).map(({ name }) => name)));
  show(`Drain ${node.name}?`, () => (
    <>
      <p>
        The node will transfer the leadership of{" "}
        {pluralize(held.filter(({ leader }) => leader === node).length, "shard")} and receive no new replicas.
      </p>
      {going.length > 0 && (
        <p>
          {describeReplicas(going)} will move to {[...targets].join(", ")}. Each is removed from this node once its
          transfer is complete.
        </p>
      )}
      {staying.length > 0 && (
        <p class="warn">
          {describeReplicas(staying)} will stay, because no other node can host them. Add a node with{" "}
          <code>millpond node add</code>.
        </p>
      )}
      <Confirm verb="Drain" act={postAction(`nodes/${node.id}/drain`, {}, `${node.name} is draining`)} />
    </>
  ));
}

export function confirmUndrain(node: Node): void {
  show(`Undrain ${node.name}?`, () => (
    <>
      <p>The node can hold replicas and lead shards again. Rebalancing will move its share back to it.</p>
      <Confirm verb="Undrain" act={postAction(`nodes/${node.id}/undrain`, {}, `${node.name} is active`)} />
    </>
  ));
}

export function confirmReplace(model: Model, node: Node): void {
  const [store, held] = [node.member?.new_store, shardsOnNode(shards(model), node)];
  const leaderless = held.filter(({ leader }) => !leader).length;
  show(`Replace the data directory of ${node.name}?`, () => (
    <>
      <p>
        The old data directory is permanently abandoned. {describeReplicas(held)} will be rebuilt from the other nodes.
      </p>
      {leaderless > 0 && (
        <p class="bad">{leaderless} of them have no leader to copy from. Restart the other nodes first.</p>
      )}
      {store ? (
        <p>
          The ID of the new data directory is <code>{store}</code>.
        </p>
      ) : (
        <p class="warn">Start {node.name} with an empty data directory first.</p>
      )}
      <Confirm
        verb="Replace"
        act={
          store
            ? postAction(`nodes/${node.id}/replace`, { store }, `${node.name} rejoined with its new data directory`)
            : undefined
        }
      />
    </>
  ));
}

export function confirmMove(model: Model, name: string, from?: Node): void {
  const shard = shards(model).find((one) => one.name === name);
  if (!shard || !from) return;
  const targets = shard.move ? [] : candidateNodes(model, shard);
  show(`Move ${name} from ${from.name}?`, () => {
    const [to, setTo] = useState(targets[0]);
    const act =
      to &&
      postAction(
        `shards/${name.replace("shard-", "")}/move`,
        { from: from.id, to: to.id },
        `Moving ${name} to ${to.name}`,
      );
    return (
      <>
        {to ? (
          <>
            <label>
              To{" "}
              <select onChange={(event) => setTo(targets[event.currentTarget.selectedIndex])}>
                {targets.map((node) => (
                  <option>{node.name}</option>
                ))}
              </select>
            </label>
            <p>
              {bytes(shard.bytes)} will be copied to {to.name}. Then the replica on {from.name}{" "}
              {shard.leader === from && "transfers leadership and "}is removed.
            </p>
          </>
        ) : (
          <p class="warn">
            {shard.move
              ? "This shard is already being moved."
              : "No other node can host this replica. Add a node with millpond node add."}
          </p>
        )}
        <Confirm verb="Move" act={act} />
      </>
    );
  });
}

async function rebalance(): Promise<string> {
  const { begun, refused } = await post<{ begun: number; refused: string[] }>("api/v1/rebalance");
  if (refused.length) throw new Error(`${pluralize(begun, "move")} started. Rejected: ${refused.join("; ")}`);
  return `${pluralize(begun, "move")} started`;
}

export function confirmRebalance(model: Model): void {
  show("Rebalance?", () => {
    const { value: proposals, errorText } = useRequest(() => get<ProposedMove[]>("api/v1/rebalance"), []);
    return (
      <>
        <ErrorMessage why={errorText} />
        {proposals && (
          <p>{proposals.length ? "These moves will start. Another round may find more." : "No moves are needed."}</p>
        )}
        <ul>
          {proposals?.map((proposal) => (
            <li>{route(model, proposal)}</li>
          ))}
        </ul>
        <Confirm verb="Rebalance" act={proposals?.length ? rebalance : undefined} />
      </>
    );
  });
}

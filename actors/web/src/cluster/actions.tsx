// Changes of the cluster. Each says what it will do, and does it only when that is confirmed.

import { useState } from "preact/hooks";
import { get, post } from "../api";
import { bytes, counted, sum } from "../format";
import type { Model, Node } from "../live/model";
import type { Wish } from "../live/wire";
import { useAnswer } from "../ui/answer";
import { Confirm, show } from "../ui/dialog";
import { Trouble } from "../ui/notice";
import { route } from "./moves";
import { heldBy, type Shard, shards } from "./shards";

const asking = (path: string, body: object, done: string) => () => post(`api/v1/${path}`, body).then(() => done);

const amount = (some: Shard[]) =>
  `${counted(some.length, "replica")} with ${bytes(sum(some.map((shard) => shard.bytes)))}`;

/** The nodes that could take a replica of a shard. */
const takers = (model: Model, { placement }: Shard): Node[] =>
  model.nodes.filter(
    ({ id, member, status }) =>
      member?.state === "active" &&
      ["self", "connected"].includes(member.link) &&
      status?.disk.mark !== "refusing" &&
      !placement.nodes.includes(id),
  );

export function askDrain(model: Model, node: Node): void {
  const held = heldBy(shards(model), node);
  const { going = [], staying = [] } = Object.groupBy(held, (shard) =>
    takers(model, shard).length ? "going" : "staying",
  );
  const targets = new Set(going.flatMap((shard) => takers(model, shard).map(({ name }) => name)));
  show(`Drain ${node.name}?`, () => (
    <>
      <p>
        It hands on the lead of {counted(held.filter(({ leader }) => leader === node).length, "shard")} and is given no
        new replicas.
      </p>
      {going.length > 0 && (
        <p>
          {amount(going)} will move to {[...targets].join(", ")}. Each is removed here once its copy is whole.
        </p>
      )}
      {staying.length > 0 && (
        <p class="warn">
          {amount(staying)} will stay, since no other node can take them. Bring one in with{" "}
          <code>millpond node add</code>.
        </p>
      )}
      <Confirm verb="Drain" act={asking(`nodes/${node.id}/drain`, {}, `${node.name} drains`)} />
    </>
  ));
}

export function askUndrain(node: Node): void {
  show(`Undrain ${node.name}?`, () => (
    <>
      <p>It may hold and lead shards again. A rebalance gives it its share.</p>
      <Confirm verb="Undrain" act={asking(`nodes/${node.id}/undrain`, {}, `${node.name} is active`)} />
    </>
  ));
}

export function askReplace(model: Model, node: Node): void {
  const [store, held] = [node.member?.new_store, heldBy(shards(model), node)];
  const unled = held.filter(({ leader }) => !leader).length;
  show(`Replace the data folder of ${node.name}?`, () => (
    <>
      <p>Its old folder is given up for good. {amount(held)} will be copied anew from the other nodes.</p>
      {unled > 0 && <p class="bad">{unled} of them have no leader to copy from. Bring the other nodes back first.</p>}
      {store ? (
        <p>
          The new folder is <code>{store}</code>.
        </p>
      ) : (
        <p class="warn">Start {node.name} with an empty data folder first.</p>
      )}
      <Confirm
        verb="Replace"
        act={store ? asking(`nodes/${node.id}/replace`, { store }, `${node.name} has its new folder`) : undefined}
      />
    </>
  ));
}

export function askMove(model: Model, name: string, from?: Node): void {
  const shard = shards(model).find((one) => one.name === name);
  if (!shard || !from) return;
  const targets = shard.move ? [] : takers(model, shard);
  show(`Move ${name} from ${from.name}?`, () => {
    const [to, setTo] = useState(targets[0]);
    const act =
      to &&
      asking(`shards/${name.replace("shard-", "")}/move`, { from: from.id, to: to.id }, `${name} moves to ${to.name}`);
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
              {shard.leader === from && "hands on the lead and "}is removed.
            </p>
          </>
        ) : (
          <p class="warn">
            {shard.move
              ? "It is being moved already."
              : "No other node can take it. Bring one in with millpond node add."}
          </p>
        )}
        <Confirm verb="Move" act={act} />
      </>
    );
  });
}

async function rebalance(): Promise<string> {
  const { begun, refused } = await post<{ begun: number; refused: string[] }>("api/v1/rebalance");
  if (refused.length) throw new Error(`${counted(begun, "move")} began. Refused: ${refused.join("; ")}`);
  return `${counted(begun, "move")} began`;
}

export function askRebalance(model: Model): void {
  show("Rebalance?", () => {
    const { value: wishes, trouble } = useAnswer(() => get<Wish[]>("api/v1/rebalance"), []);
    return (
      <>
        <Trouble why={trouble} />
        {wishes && (
          <p>{wishes.length ? "These moves will begin. A further round may find more." : "No move is due now."}</p>
        )}
        <ul>
          {wishes?.map((wish) => (
            <li>{route(model, wish)}</li>
          ))}
        </ul>
        <Confirm verb="Rebalance" act={wishes?.length ? rebalance : undefined} />
      </>
    );
  });
}

// The details of one actor, and the button that makes it panic.

import { post } from "../api";
import { number } from "../format";
import type { Node } from "../live/model";
import { zone } from "../settings";
import { formatTime } from "../time";
import { Confirm, show } from "../ui/dialog";

/** Describes the effect of an actor's failure, given its restart budget and those of its ancestors. */
function consequence(node: Node, name: string): string {
  const { budget, parent } = node.actors.get(name) ?? {};
  if (!budget || !parent) return `This terminates the process of ${node.name}.`;
  const { allowed, spent, seconds, down_seconds } = budget;
  if (spent < allowed) return `${name} will be restarted: restart ${spent + 1} of ${allowed} in ${seconds} s.`;
  if (down_seconds !== null)
    return `${name} has exhausted its restart budget and will stay down for ${down_seconds} s.`;
  return `${name} will not be restarted, so its parent will fail. ${consequence(node, parent)}`;
}

function confirmCrash(node: Node, actor: string): void {
  const act = async () => {
    await post(`api/v1/nodes/${node.id}/crash`, { actor });
    return `Sent a crash request to ${actor} on ${node.name}`;
  };
  const supervises = [...node.actors.values()].some(({ parent }) => parent === actor);
  show(`Crash ${actor} on ${node.name}?`, () => (
    <>
      <p>
        {supervises && "All of its child actors will also stop. "}
        {consequence(node, actor)}
      </p>
      <Confirm verb="Crash" act={act} />
    </>
  ));
}

export function ActorPanel({ node, name }: { node: Node; name: string }) {
  const actor = node.actors.get(name);
  if (!actor) return null;
  const { budget } = actor;
  const facts = {
    state: node.unresponsive ? `unknown: ${node.unresponsive}` : actor.state,
    since: formatTime(actor.since_ms, zone.value),
    mailbox: number(actor.mailbox),
    restarts: number(actor.restarts),
    "last reason": actor.last_reason ?? "none",
    "restart budget": budget?.allowed
      ? `${budget.spent} of ${budget.allowed} restarts in ${budget.seconds} s`
      : "never restarted",
    ...actor.details,
  };
  return (
    <section aria-label="Actor">
      <h2>
        {name} on {node.name}
      </h2>
      <dl class="facts">{Object.entries(facts).map(([fact, value]) => [<dt>{fact}</dt>, <dd>{value}</dd>])}</dl>
      {node.status?.fault_injection && !node.unresponsive && (
        <button class="danger" onClick={() => confirmCrash(node, name)}>
          Crash…
        </button>
      )}
    </section>
  );
}

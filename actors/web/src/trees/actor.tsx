// All that is known of one actor, and the button that makes it panic.

import { post } from "../api";
import { number } from "../format";
import type { Node } from "../live/model";
import { zone } from "../settings";
import { stamp } from "../time";
import { Confirm, show } from "../ui/dialog";

/** What follows from a failure of an actor, by its budget and those of its parents. */
function consequence(node: Node, name: string): string {
  const { budget, parent } = node.actors.get(name) ?? {};
  if (!budget || !parent) return `This ends the process of ${node.name}.`;
  const { allowed, spent, seconds, down_seconds } = budget;
  if (spent < allowed) return `${name} is started again: restart ${spent + 1} of ${allowed} in ${seconds} s.`;
  if (down_seconds !== null) return `${name} has spent its budget and stays down for ${down_seconds} s.`;
  return `${name} is not started again, so its parent fails. ${consequence(node, parent)}`;
}

function askCrash(node: Node, actor: string): void {
  const act = async () => {
    await post(`api/v1/nodes/${node.id}/crash`, { actor });
    return `${actor} on ${node.name} was told to panic`;
  };
  const supervises = [...node.actors.values()].some(({ parent }) => parent === actor);
  show(`Crash ${actor} on ${node.name}?`, () => (
    <>
      <p>
        {supervises && "All actors below it end with it. "}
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
    state: node.silent ? `not known: ${node.silent}` : actor.state,
    since: stamp(actor.since_ms, zone.value),
    mailbox: number(actor.mailbox),
    restarts: number(actor.restarts),
    "last reason": actor.last_reason ?? "none",
    budget: budget?.allowed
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
      {node.status?.fault_injection && !node.silent && (
        <button class="danger" onClick={() => askCrash(node, name)}>
          Crash…
        </button>
      )}
    </section>
  );
}

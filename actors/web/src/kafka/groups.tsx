// The consumer groups, with the lag of each topic, and on request their members and partitions.

import { useState } from "preact/hooks";
import { Badge, ofTenant, Paged } from "../alerts/parts";
import { number, pluralize } from "../format";
import { brief } from "../search/text";
import { ErrorMessage } from "../ui/notice";
import { usePoll } from "../ui/poll";
import { fetchGroup, type Group, type Lag, type Topic } from "./wire";

/** Each request counts the backlog again. */
export const PAUSE_MS = 10_000;

function LagText({ lag }: { lag: Lag }) {
  if (lag.state === "uncommitted") return <span class="faint">no commit</span>;
  if (lag.state === "unknown") return <span class="warn">unknown: {brief(lag.reason)}</span>;
  return (
    <>
      {lag.expired && <span class="bad">retention has passed the committed offset · </span>}
      <b>{number(lag.messages)}</b>
    </>
  );
}

function TopicRows({ topic }: { topic: Topic }) {
  const { name, is_feed, lag, uncommitted_partitions, partitions = [] } = topic;
  const offset = (value: number | null) => (value === null ? "–" : number(value));
  return (
    <tbody>
      <tr>
        <td colSpan={4}>
          <code>{brief(name)}</code>
          <span class="faint">
            {is_feed && " · feed"}
            {lag.state === "counted" &&
              uncommitted_partitions > 0 &&
              ` · no commit on ${pluralize(uncommitted_partitions, "partition")}`}
          </span>
        </td>
        <td>
          <LagText lag={lag} />
        </td>
      </tr>
      {partitions.map(({ partition, committed, end, lag, member }) => (
        <tr class="partition">
          <td>partition {partition}</td>
          <td>{member === null ? "–" : <code>{brief(member)}</code>}</td>
          <td>{offset(committed)}</td>
          <td>{offset(end)}</td>
          <td>
            <LagText lag={lag} />
          </td>
        </tr>
      ))}
    </tbody>
  );
}

function Topics({ topics }: { topics: Topic[] }) {
  if (!topics.length) return <p class="faint">The group has no offsets and no assigned partitions.</p>;
  return (
    <table>
      <thead>
        <tr>
          {topics.some(({ partitions }) => partitions) ? (
            ["Topic", "Member", "Committed", "End"].map((title) => <th>{title}</th>)
          ) : (
            <th colSpan={4}>Topic</th>
          )}
          <th>Lag</th>
        </tr>
      </thead>
      {topics.map((topic) => (
        <TopicRows topic={topic} />
      ))}
    </table>
  );
}

function Details({ group }: { group: Group }) {
  const { value, errorText } = usePoll((signal) => fetchGroup(group, signal), PAUSE_MS, [], undefined);
  const { members, topics } = value ?? group;
  return (
    <>
      <ErrorMessage why={errorText} />
      {!value && !errorText && <p class="faint">Counting…</p>}
      {members?.map(({ id, client }) => (
        <p>
          <span class="faint">Member</span> <code>{brief(id)}</code> <span class="faint">of the client</span>{" "}
          <code>{brief(client)}</code>
        </p>
      ))}
      <Topics topics={topics} />
    </>
  );
}

function GroupCard({ group }: { group: Group }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <article>
      <div class="title">
        <Badge state={group.state} />
        <h3>{brief(group.name)}</h3>
        <span class="faint grow">
          {group.member_count === null ? "members unknown" : pluralize(group.member_count, "member")}
          {ofTenant(group.tenant)}
          {group.selector && [" · limited to ", <code>{brief(group.selector)}</code>]}
        </span>
        <button aria-pressed={isOpen} onClick={() => setOpen(!isOpen)}>
          Details
        </button>
      </div>
      {isOpen ? <Details group={group} /> : <Topics topics={group.topics} />}
    </article>
  );
}

export const GroupCards = ({ groups }: { groups: Group[] }) => (
  <Paged
    items={groups}
    size={50}
    render={(group) => <GroupCard key={JSON.stringify([group.tenant, group.name, group.selector])} group={group} />}
  />
);

// The Kafka view: consumer groups and feeds.

import { address, Link } from "../address";
import { linesAddress, ofTenant, Paged, Time } from "../alerts/parts";
import { form } from "../api";
import { brief, visible } from "../search/text";
import { Filter, TenantFilter } from "../ui/filter";
import { ErrorMessage } from "../ui/notice";
import { usePoll } from "../ui/poll";
import { GroupCards, PAUSE_MS } from "./groups";
import { type Feed, fetchFeeds, fetchGroups } from "./wire";

const passes = (...texts: string[]): boolean =>
  texts
    .join("\n")
    .toLowerCase()
    .includes((address.value.filter ?? "").trim().toLowerCase());

function Groups() {
  const { value: list, errorText } = usePoll(fetchGroups, PAUSE_MS, [address.value.tenant], undefined);
  const groups = list?.groups.filter(({ name, topics }) => passes(name, ...topics.map((topic) => topic.name)));
  return (
    <section aria-label="Consumer groups">
      <h2>Consumer groups</h2>
      <p class="faint">Lag is the number of a topic's messages after the group's committed offsets.</p>
      <ErrorMessage why={errorText && (list ? `The groups below may be out of date. ${errorText}` : errorText)} />
      {list?.members_unknown && (
        <p class="warn">The members are unknown, and groups without offsets are missing: {list.members_unknown}</p>
      )}
      {!list && !errorText && <p class="faint">Counting…</p>}
      {groups?.length === 0 && (
        <p>{list?.groups.length ? "No group matches the filter." : "No group has members or committed offsets."}</p>
      )}
      <GroupCards groups={groups ?? []} />
    </section>
  );
}

const FeedCard = ({ tenant, name, query, author, changed_at }: Feed) => (
  <article>
    <div class="title">
      <h3 class="grow">{name}</h3>
      <Link to={linesAddress(`?${form({ q: query })}`, tenant)}>Show lines</Link>
    </div>
    <p>
      <code>{visible(query.trim())}</code>
    </p>
    <p class="faint">
      Changed <Time at={changed_at} /> by {brief(author)}
      {ofTenant(tenant)}
    </p>
  </article>
);

function Feeds() {
  const { value: all, errorText } = usePoll(fetchFeeds, PAUSE_MS, [address.value.tenant], undefined);
  const feeds = all?.filter(({ name, query }) => passes(name, query));
  return (
    <section aria-label="Feeds">
      <h2>Feeds</h2>
      <p class="faint">
        A feed is a read-only topic of a log query. To add one, run <code>millpond feed create NAME QUERY</code>
      </p>
      <ErrorMessage why={errorText} />
      {feeds?.length === 0 && <p>{all?.length ? "No feed matches the filter." : "There are no feeds."}</p>}
      <Paged
        items={feeds ?? []}
        size={50}
        render={(feed) => <FeedCard key={`${feed.tenant}/${feed.name}`} {...feed} />}
      />
    </section>
  );
}

export const Kafka = () => (
  <>
    <div class="bar">
      <Filter label="Filter groups and feeds" />
      <span class="grow" />
      <TenantFilter />
    </div>
    <div class="kafka">
      <Groups />
      <Feeds />
    </div>
  </>
);

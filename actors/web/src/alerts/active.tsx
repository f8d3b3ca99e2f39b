// The alerts that are firing or pending.

import { Link } from "../address";
import { age, pluralize } from "../format";
import { brief, visible } from "../search/text";
import { historyOf } from "./history";
import { Badge, formatSeconds, formatValue, hasLines, LabelList, linesAddress, ofTenant, Paged, Time } from "./parts";
import type { Alert, Group, Rule } from "./wire";

export interface Active {
  group: Group;
  rule: Rule;
  alert: Alert;
}

/** Firing alerts come first, and then the newest. */
export const activeAlerts = (groups: Group[]): Active[] =>
  groups
    .flatMap((group) => group.rules.flatMap((rule) => (rule.alerts ?? []).map((alert) => ({ group, rule, alert }))))
    .sort(
      ({ alert: one }, { alert: other }) =>
        one.state.localeCompare(other.state) || Date.parse(other.activeAt) - Date.parse(one.activeAt),
    );

function Card({ group, rule, alert }: Active) {
  const annotations = Object.entries(alert.annotations).filter(([, text]) => text);
  return (
    <article class={`alert-card ${alert.state}`}>
      <div class="title">
        <Badge state={alert.state} />
        <h3>{brief(rule.name)}</h3>
        <span class="grow">
          {rule.isMatchRule ? pluralize(Number(alert.value), "record") : `value ${formatValue(alert.value)}`}
        </span>
        {hasLines(alert.link) && <Link to={linesAddress(alert.link, group.tenant)}>Show lines</Link>}
        <Link to={historyOf(group, rule)}>History</Link>
      </div>
      <p class="faint">
        Since <Time at={alert.activeAt} /> ({age(Date.now() - Date.parse(alert.activeAt))})
        {alert.state === "pending" && ` · fires after ${formatSeconds(rule.duration ?? 0)}`} · {brief(group.file)}
        {ofTenant(group.tenant)}
      </p>
      <LabelList labels={alert.labels} />
      {annotations.length > 0 && (
        <dl class="facts">{annotations.map(([name, text]) => [<dt>{brief(name)}</dt>, <dd>{visible(text)}</dd>])}</dl>
      )}
    </article>
  );
}

export const ActiveAlerts = ({ active, filtered }: { active: Active[]; filtered: boolean }) => (
  <section aria-label="Active alerts">
    <h2>Active alerts</h2>
    {!active.length && (
      <p class="faint">{filtered ? "No alert matches the filter." : "Nothing is firing or pending."}</p>
    )}
    <Paged
      items={active}
      size={20}
      render={(one) => <Card key={JSON.stringify([historyOf(one.group, one.rule), one.alert.labels])} {...one} />}
    />
  </section>
);

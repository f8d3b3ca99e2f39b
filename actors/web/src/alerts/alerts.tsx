// The alerts view: active alerts, rules and history.

import { useState } from "preact/hooks";
import { address, Link } from "../address";
import { pluralize } from "../format";
import type { Labels } from "../search/records";
import { Count, Filter, TenantFilter } from "../ui/filter";
import { ErrorMessage } from "../ui/notice";
import { usePoll } from "../ui/poll";
import { ActiveAlerts, activeAlerts } from "./active";
import { Groups, isFailing } from "./groups";
import { History } from "./history";
import { type Alert, fetchGroups, type Group, type Rule } from "./wire";

const PAUSE_MS = 3000;

const pairs = (labels: Labels) => Object.entries(labels).map(([name, value]) => `${name}=${value}`);

/** Whether an alert passes the filter, or without `alert`, the rule itself. */
function passes(group: Group, rule: Rule, alert?: Alert): boolean {
  const { filter = "", only } = address.value;
  const { state, labels } = alert ?? rule;
  const text = [group.file, group.name, rule.name, rule.query, ...pairs(labels)].join("\n").toLowerCase();
  return text.includes(filter.trim().toLowerCase()) && (only === "failing" ? isFailing(rule) : !only || only === state);
}

const NoRules = ({ tenant }: { tenant?: string }) => (
  <div class="nothing">
    <h2>{tenant ? `There are no rules in the tenant ${tenant}` : "There are no alert rules yet"}</h2>
    <p>Run a search and choose “Alert on this search”. A preview shows what would have fired.</p>
    <p class="faint">
      Rule files from Loki or Prometheus load with <code>millpond rules apply FILE</code>
    </p>
    <p class="buttons">
      <Link class="chip" to={{ view: "search", filter: "", only: "", rule: "", since: "" }}>
        Go to the search
      </Link>
      {tenant && (
        <Link class="chip" to={{ tenant: "" }}>
          Show all tenants
        </Link>
      )}
    </p>
  </div>
);

export function Alerts() {
  const { tenant, filter, only } = address.value;
  const [changes, setChanges] = useState(0);
  const { value, errorText } = usePoll(fetchGroups, PAUSE_MS, [tenant], changes);
  const groups = value?.data.groups;
  const rules = groups?.flatMap(({ rules }) => rules) ?? [];
  const active = activeAlerts(groups ?? []);
  const firing = active.filter(({ alert }) => alert.state === "firing").length;
  const listed = (groups ?? []).map((group) => ({
    group,
    rules: group.rules.filter(
      (rule) => passes(group, rule) || rule.alerts?.some((alert) => passes(group, rule, alert)),
    ),
  }));
  return (
    <>
      <div class="bar">
        <Filter label="Filter alerts" />
        {groups && (
          <>
            <Count only="firing" count={firing} tone="bad" />
            <Count only="pending" count={active.length - firing} tone="warn" />
            <Count only="failing" count={rules.filter(isFailing).length} tone="bad" />
          </>
        )}
        <span class="faint grow">
          {groups && `${pluralize(rules.length, "rule")} in ${pluralize(groups.length, "group")}`}
        </span>
        <TenantFilter />
      </div>
      <ErrorMessage why={errorText && (groups ? `The alerts below may be out of date. ${errorText}` : errorText)} />
      <ErrorMessage why={value?.warnings?.join(". ")} />
      {!groups && !errorText && <p class="empty">Loading…</p>}
      {groups && (
        <div class="alerts">
          <div>
            {groups.length ? (
              <>
                <ActiveAlerts
                  active={active.filter(({ group, rule, alert }) => passes(group, rule, alert))}
                  filtered={Boolean(filter || only)}
                />
                <Groups
                  listed={listed.filter(({ rules }) => rules.length || !(filter || only))}
                  changed={() => setChanges((count) => count + 1)}
                />
              </>
            ) : (
              <NoRules tenant={tenant} />
            )}
          </div>
          <History version={`${changes} ${firing} ${active.length}`} />
        </div>
      )}
    </>
  );
}

// The form fields for a new rule's tenant and receivers.

import { useState } from "preact/hooks";
import { address } from "../address";
import { sampleLines } from "../search/field-counts";
import { isMetric } from "../search/logql";
import { sourceOf } from "../search/metric";
import { searchOf, type SearchRequest } from "../search/records";
import { session } from "../session";
import { ErrorMessage } from "../ui/notice";
import { type RequestState, useRequest } from "../ui/request";
import { DEFAULT_TENANT } from "./parts";
import type { Receiver } from "./wire";

/** Returns the tenants of the search's newest lines. */
async function sampleTenants({ query, range }: SearchRequest, signal: AbortSignal): Promise<string[]> {
  const source = isMetric(query) ? sourceOf(query)?.query : query;
  const lines = source ? await sampleLines(searchOf(source, range), signal) : [];
  return [...new Set(lines.map(({ tenant }) => tenant))];
}

/** Until the user chooses a tenant, it is one in which the search finds lines. It is empty while they are sampled. */
export function useTenant(search: SearchRequest) {
  const searched = address.value.tenant?.split("|") ?? session.value.principal?.tenants ?? [];
  const [typed, choose] = useState(searched.length === 1 ? searched[0] : undefined);
  const { value, error } = useRequest(
    async (signal) => (searched.length === 1 ? [] : sampleTenants(search, signal)),
    [],
  );
  const found = value ?? [];
  const tenant = typed ?? found[0] ?? (value || error ? (searched[0] ?? DEFAULT_TENANT) : "");
  return { tenant, choose, searched, found };
}

export function TenantField({ tenant, choose, searched, found }: ReturnType<typeof useTenant>) {
  const others = [...new Set([...found, ...searched])].filter((other) => other !== tenant).slice(0, 8);
  const covers = searched.length ? `the tenants ${searched.join(", ")}` : "all tenants";
  return (
    <div>
      <div class="buttons">
        <input
          id="rule-tenant"
          required
          pattern="[^\|]+"
          title="One tenant"
          value={tenant}
          onInput={(event) => choose(event.currentTarget.value.trim())}
        />
        {others.map((other) => (
          <button type="button" onClick={() => choose(other)}>
            Use {other}
          </button>
        ))}
      </div>
      <p class={found.some((other) => other !== tenant) ? "warn" : "faint"}>
        A rule sees the records of one tenant only{searched.length !== 1 && `, but this search covers ${covers}`}.
        {tenant === DEFAULT_TENANT && ` “${DEFAULT_TENANT}” holds the records that were sent without a tenant.`}
      </p>
    </div>
  );
}

interface ReceiversProps {
  offered: RequestState<Receiver[]>;
  chosen: string[];
  choose: (names: string[]) => void;
}

export function ReceiversField({ offered: { value, errorText }, chosen, choose }: ReceiversProps) {
  const toggle = (name: string) =>
    choose(chosen.includes(name) ? chosen.filter((other) => other !== name) : [...chosen, name]);
  const defaults = value?.filter((receiver) => receiver.default).map(({ name }) => name) ?? [];
  return (
    <div role="group" aria-label="Receivers">
      <div class="buttons">
        {value?.map(({ name, kind }) => (
          <label key={name}>
            <input type="checkbox" checked={chosen.includes(name)} onChange={() => toggle(name)} /> {name}{" "}
            <span class="faint">{kind}</span>
          </label>
        ))}
      </div>
      <ErrorMessage why={errorText} />
      {value?.length === 0 && (
        <p class="warn">
          This tenant has no receiver, so its alerts appear only on this page. An operator can add one under{" "}
          <code>[[alerts.receivers]]</code> in the cluster file.
        </p>
      )}
      {!!value?.length && !chosen.length && (
        <p class={defaults.length ? "faint" : "warn"}>
          With none chosen, {defaults.length ? `alerts go to ${defaults.join(", ")}` : "nobody is notified"}.
        </p>
      )}
    </div>
  );
}

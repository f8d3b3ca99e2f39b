// The filter field of the trees and cluster views, and the counts next to it.

import { useLayoutEffect, useState } from "preact/hooks";
import { address, go, href, Link, replace } from "../address";
import { session } from "../session";

export const Filter = ({ label }: { label: string }) => (
  <input
    id="filter"
    aria-label={label}
    placeholder={`${label}  ( / )`}
    value={address.value.filter ?? ""}
    onInput={(event) => replace(href({ filter: event.currentTarget.value }))}
  />
);

/** A count that toggles filtering the view to the items that it counts. */
export function Count({ only, count, tone }: { only: string; count: number; tone: string }) {
  const current = address.value.only === only;
  return (
    <Link class={`chip ${count ? tone : ""}`} current={current} to={{ only: current ? "" : only }}>
      {count} {only}
    </Link>
  );
}

export function TenantFilter() {
  const { tenant } = address.value;
  const [typed, setTyped] = useState("");
  useLayoutEffect(() => setTyped(tenant ?? ""), [tenant]);
  return (
    <input
      class="tenant"
      aria-label="Tenant"
      placeholder={session.value.principal?.tenants.join("|") || "all tenants"}
      value={typed}
      onInput={(event) => setTyped(event.currentTarget.value)}
      onChange={(event) => go({ tenant: event.currentTarget.value.trim(), rule: "" })}
    />
  );
}

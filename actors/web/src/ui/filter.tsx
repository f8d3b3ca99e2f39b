// The filter field of the trees and of the cluster, and the counts beside it.

import { address, href, Link, replace } from "../address";

export const Filter = ({ label }: { label: string }) => (
  <input
    id="filter"
    aria-label={label}
    placeholder={`${label}  ( / )`}
    value={address.value.filter ?? ""}
    onInput={(event) => replace(href({ filter: event.currentTarget.value }))}
  />
);

/** A count that narrows the view to what it counts, and widens it again. */
export function Count({ only, count, tone }: { only: string; count: number; tone: string }) {
  const current = address.value.only === only;
  return (
    <Link class={`chip ${count ? tone : ""}`} current={current} to={{ only: current ? "" : only }}>
      {count} {only}
    </Link>
  );
}

// What one tenant has stored, against its quota. It is requested only while it is shown.

import { useState } from "preact/hooks";
import { address } from "../address";
import { request } from "../api";
import { bytes, number } from "../format";
import { TenantFilter } from "../ui/filter";
import { ErrorMessage } from "../ui/notice";
import { usePoll } from "../ui/poll";

const PAUSE_MS = 5000;

interface Usage {
  objects: number;
  bytes: number;
}

/** actors/api/access.rs defines it. */
interface QuotaReport {
  tenant: string;
  kinds: { kind: string; used: Usage; limit: Usage }[];
}

function QuotaTable() {
  const fetchQuota = (signal: AbortSignal) => request<QuotaReport>("api/v1/quota", { signal });
  const { value, errorText } = usePoll(fetchQuota, PAUSE_MS, [address.value.tenant], 0);
  return (
    <>
      <TenantFilter />
      <ErrorMessage why={errorText} />
      {value && (
        <table>
          <caption>Objects of the tenant {value.tenant}</caption>
          <thead>
            <tr>
              <th scope="col">kind</th>
              <th scope="col">objects</th>
              <th scope="col">size</th>
            </tr>
          </thead>
          <tbody>
            {value.kinds.map(({ kind, used, limit }) => (
              <tr key={kind}>
                <th scope="row">{kind}</th>
                <td>
                  {number(used.objects)} of {number(limit.objects)}
                </td>
                <td>
                  {bytes(used.bytes)} of {bytes(limit.bytes)}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
    </>
  );
}

export function Quota() {
  const [isOpen, setOpen] = useState(false);
  return (
    <details class="storage quota" onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>Quota of a tenant</summary>
      {isOpen && <QuotaTable />}
    </details>
  );
}

// The dialog that turns a search into an alert rule.

import { useRef, useState } from "preact/hooks";
import { address, go } from "../address";
import { ApiError, messageOf } from "../api";
import { isMetric } from "../search/logql";
import type { SearchRequest } from "../search/records";
import { brief, visible } from "../search/text";
import { hasRole } from "../session";
import { close, show } from "../ui/dialog";
import { copy, ErrorMessage, notify } from "../ui/notice";
import { useRequest } from "../ui/request";
import { ReceiversField, TenantField, useTenant } from "./audience";
import { Preview, typingPause } from "./backtest";
import { Condition } from "./condition";
import { type Draft, fileYaml, groupYaml, inFile } from "./draft";
import { createGroup, fetchReceivers } from "./wire";

const BLANK: Draft = {
  name: "",
  namespace: "web",
  kind: "match",
  comparison: "",
  threshold: "10",
  window: "5m",
  wait: "",
  by: "service_name",
  receivers: [],
};

interface Stored {
  name: string;
  tenant: string;
  warnings: string[];
}

function Saved({ name, tenant, warnings }: Stored) {
  const open = () => {
    close();
    go({ view: "alerts", tenant: address.value.tenant && tenant });
  };
  return (
    <>
      <p>
        <b>{brief(name)}</b> is now active in the tenant {tenant}.
      </p>
      {warnings.map((warning) => (
        <p class="warn">Warning: {visible(warning)}</p>
      ))}
      <div class="buttons">
        <button class="primary" autofocus onClick={open}>
          Show alerts
        </button>
        <button onClick={close}>Close</button>
      </div>
    </>
  );
}

function RuleForm({ search }: { search: SearchRequest }) {
  const [typed, setTyped] = useState(BLANK);
  const [state, setState] = useState<{ busy?: boolean; errorText?: string }>({});
  const edit = (change: Partial<Draft>) => setTyped((draft) => ({ ...draft, ...change }));
  const scope = useTenant(search);
  const tenant = scope.tenant.includes("|") ? "" : scope.tenant;
  const offered = useRequest(
    (signal) => (tenant ? typingPause().then(() => fetchReceivers(tenant, signal)) : new Promise<never>(() => {})),
    [tenant],
  );
  // Another tenant may lack a receiver that was chosen.
  const isOffered = (name: string) => offered.value?.some((receiver) => receiver.name === name) ?? true;
  const draft = { ...typed, receivers: typed.receivers.filter(isOffered) };
  const group = groupYaml(search, draft);
  const file = fileYaml(groupYaml(search, { ...draft, name: draft.name.trim() || "Unnamed" }), draft.namespace);
  const compares = isMetric(search.query) ? draft.comparison : draft.kind === "threshold";
  const isComplete = tenant && (!compares || (draft.threshold.trim() && draft.window.trim()));

  const element = useRef<HTMLFormElement>(null);
  const save = async (event: Event) => {
    event.preventDefault();
    if (state.busy) return;
    const [name, namespace] = [draft.name.trim(), draft.namespace.trim()];
    setState({ busy: true });
    try {
      const warnings = await createGroup(group, namespace, tenant);
      if (element.current) show("The rule was saved", () => <Saved name={name} tenant={tenant} warnings={warnings} />);
      else notify(`Saved ${name}`);
    } catch (error) {
      const errorText =
        error instanceof ApiError && error.status === 412
          ? `The namespace ${namespace} already has a group named “${name}”, which was left unchanged. Choose another name.`
          : inFile(messageOf(error));
      if (element.current) setState({ errorText });
      else notify(`${name} was not saved: ${errorText}`);
    }
  };
  const text = (key: "name" | "namespace") => ({
    required: true,
    pattern: ".*\\S.*",
    value: draft[key],
    onInput: (event: { currentTarget: HTMLInputElement }) => edit({ [key]: event.currentTarget.value }),
  });
  return (
    <form class="new-rule" ref={element} onSubmit={save}>
      <div class="rule-fields">
        <span>Search</span>
        <code>{search.text.trim() ? brief(search.text) : "all records"}</code>
        <label for="rule-name">Name</label>
        <div class="buttons">
          <input id="rule-name" class="grow" autofocus autocomplete="off" {...text("name")} />
          <label>
            in namespace <input class="short" {...text("namespace")} />
          </label>
        </div>
        <span>Fire</span>
        <Condition search={search} draft={draft} edit={edit} />
        <label for="rule-tenant">Tenant</label>
        <TenantField {...scope} />
        <span>Notify</span>
        <ReceiversField offered={offered} chosen={draft.receivers} choose={(receivers) => edit({ receivers })} />
      </div>
      <Preview
        tenant={tenant}
        group={isComplete ? groupYaml(search, { ...draft, name: "Preview", receivers: [] }) : ""}
      />
      <details>
        <summary>YAML</summary>
        <pre>{file}</pre>
        <p class="faint">
          Load it with <code>millpond rules apply FILE --tenant {tenant}</code>
        </p>
      </details>
      <div class="rule-actions">
        <ErrorMessage why={state.errorText} />
        <div class="buttons">
          <button class="primary" disabled={!hasRole("rules")}>
            {state.busy ? "Saving…" : "Save"}
          </button>
          <button type="button" onClick={() => copy(file)}>
            Copy YAML
          </button>
          <button type="button" onClick={close}>
            Cancel
          </button>
          {!hasRole("rules") && <span class="faint">Saving requires the rules role.</span>}
        </div>
      </div>
    </form>
  );
}

export const AlertButton = ({ search }: { search: SearchRequest }) => (
  <button aria-haspopup="dialog" onClick={() => show("Alert on this search", () => <RuleForm search={search} />)}>
    Alert on this search
  </button>
);

// The application shell: view selection and global keyboard shortcuts.

import { useEffect, useLayoutEffect } from "preact/hooks";
import { address, go, href, Link, replace } from "./address";
import { Alerts } from "./alerts/alerts";
import { credentials } from "./api";
import { Cluster } from "./cluster/cluster";
import { Kafka } from "./kafka/kafka";
import { LiveView } from "./live/view";
import { ExportProgress } from "./search/export";
import { Search } from "./search/search";
import { hasRole, session, signOut } from "./session";
import { theme, zone } from "./settings";
import { SignIn } from "./sign-in";
import { useStore } from "./store";
import { offset } from "./time";
import { Trees } from "./trees/trees";
import { Dialogs, show } from "./ui/dialog";
import { useKeys } from "./ui/keys";
import { Notices } from "./ui/notice";

const VIEWS = [
  { view: "trees", title: "Trees", role: "operate", render: () => <LiveView view={Trees} /> },
  { view: "cluster", title: "Cluster", role: "operate", render: () => <LiveView view={Cluster} /> },
  { view: "search", title: "Search", role: "read", render: () => <Search /> },
  { view: "alerts", title: "Alerts", role: "read", render: () => <Alerts /> },
  { view: "kafka", title: "Kafka", role: "read", render: () => <Kafka /> },
] as const;

const KEYS = [
  ["1 2 3 4 5", "switch to trees, cluster, search, alerts or Kafka"],
  ["/", "focus the filter or the query"],
  ["Arrows", "move within a tree, grid, line list or chart"],
  ["Right, Left", "expand or collapse a tree row"],
  ["Enter", "open the focused item, or run the query"],
  ["Shift+Enter", "insert a newline in the query"],
  ["Tab", "accept a suggestion"],
  ["[ ]", "shift the time range back or forward by its length"],
  ["c", "copy the focused line"],
  ["Space, End", "pause or resume the live tail"],
  ["Escape", "close the topmost dialog or panel"],
];

function showKeys(): void {
  const rows = KEYS.map(([key, action]) => [
    <dt>
      <kbd>{key}</kbd>
    </dt>,
    <dd>{action}</dd>,
  ]);
  show("Keyboard shortcuts", () => <dl class="facts">{rows}</dl>);
}

const to = (view: string) => ({ view, filter: "", only: "", rule: "", since: "" });

export function App() {
  const { principal } = useStore(session);
  const { view: named, filter, only, node, actor } = useStore(address);
  // Links from the time when Trees was the default view do not name it.
  const view = named ?? (filter || only || node || actor ? "trees" : "search");
  useLayoutEffect(() => void (!named && view === "trees" && replace(href({ view }))), [named, view]);
  const [utc, dark] = [useStore(zone) === "utc", useStore(theme) === "dark"];
  const views = VIEWS.filter(({ role }) => hasRole(role));
  const shown = views.find((one) => one.view === view) ?? views[0];
  useEffect(() => void (document.title = shown ? `${shown.title} · Millpond` : "Millpond"), [shown]);
  useKeys({
    "?": showKeys,
    "/": () => document.querySelector<HTMLElement>("#filter")?.focus(),
    ...Object.fromEntries(views.map((one) => [VIEWS.indexOf(one) + 1, () => go(to(one.view))])),
  });
  return (
    <>
      <header>
        <h1>Millpond</h1>
        <nav>
          {views.map((one) => (
            <Link to={to(one.view)} current={one === shown}>
              {one.title}
            </Link>
          ))}
        </nav>
        <button title="Switch between local time and UTC" onClick={() => zone.set(utc ? "local" : "utc")}>
          {utc ? "UTC" : `Local ${offset(Date.now())}`}
        </button>
        <button onClick={() => theme.set(dark ? "light" : "dark")}>{dark ? "Light" : "Dark"}</button>
        <button onClick={showKeys}>Shortcuts</button>
        {principal && credentials.token && <button onClick={signOut}>Sign out {principal.name}</button>}
      </header>
      <main>
        {principal === null && <SignIn />}
        {principal &&
          (shown?.render() ?? (
            <p class="empty">This page requires the read or operate role, and {principal.name} has neither.</p>
          ))}
        {principal && <ExportProgress />}
        <Notices />
      </main>
      <Dialogs />
    </>
  );
}

// The frame: which view is shown, and the keys that work everywhere.

import { useEffect } from "preact/hooks";
import { address, go, Link } from "./address";
import { credentials } from "./api";
import { Cluster } from "./cluster/cluster";
import { Watched } from "./live/watched";
import { Search } from "./search/search";
import { may, session, signOut } from "./session";
import { theme, zone } from "./settings";
import { SignIn } from "./sign-in";
import { useStore } from "./store";
import { offset } from "./time";
import { Trees } from "./trees/trees";
import { Dialogs, show } from "./ui/dialog";
import { useKeys } from "./ui/keys";
import { Notices } from "./ui/notice";

const VIEWS = [
  { view: "trees", title: "Trees", role: "operate", draw: () => <Watched view={Trees} /> },
  { view: "cluster", title: "Cluster", role: "operate", draw: () => <Watched view={Cluster} /> },
  { view: "search", title: "Search", role: "read", draw: () => <Search /> },
] as const;

const KEYS = [
  ["1 2 3", "trees, cluster, search"],
  ["/", "go to the filter or the query"],
  ["Arrows", "move in a tree, a grid, the lines or a chart"],
  ["Right, Left", "open and close a row of the tree"],
  ["Enter", "open what has the focus; run the query"],
  ["Shift+Enter", "break the line of the query"],
  ["Tab", "take a suggestion"],
  ["[ ]", "move the time range by its span"],
  ["c", "copy the line that has the focus"],
  ["Space, End", "pause and resume the tail"],
  ["Escape", "close the topmost thing"],
];

function showKeys(): void {
  const rows = KEYS.map(([key, does]) => [
    <dt>
      <kbd>{key}</kbd>
    </dt>,
    <dd>{does}</dd>,
  ]);
  show("Keys", () => <dl class="facts">{rows}</dl>);
}

const to = (view: string) => ({ view, filter: "", only: "" });

export function App() {
  const { identity } = useStore(session);
  const { view } = useStore(address);
  const [utc, dark] = [useStore(zone) === "utc", useStore(theme) === "dark"];
  const views = VIEWS.filter(({ role }) => may(role));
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
        <button onClick={showKeys}>Keys</button>
        {identity && credentials.token && <button onClick={signOut}>Sign out {identity.name}</button>}
      </header>
      <main>
        {identity === null && <SignIn />}
        {identity &&
          (shown?.draw() ?? (
            <p class="empty">{identity.name} may only send records. This page needs the role read or operate.</p>
          ))}
        <Notices />
      </main>
      <Dialogs />
    </>
  );
}

// Measures the resource usage of the page and its node. Use a release build: MILLPOND=../../target/release/millpond npm run bench

import { type Browser, expect, type Page } from "@playwright/test";
import { readdirSync, readFileSync } from "node:fs";
import { cpus } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { sum } from "../src/format";
import { type Entry, MILLPOND, type Nodes, now } from "./nodes";
import { button, cell, crash, delay, link, median, region, row, search, test } from "./page";

const ROUNDS = 9;
const WINDOW_MS = 6000;

test.beforeAll(({ browser }) =>
  console.log(
    `${cpus().length} cores of ${cpus()[0]?.model}, Chromium ${browser.version()} without a GPU, ${MILLPOND}`,
  ),
);

const spread = (values: number[]) =>
  `${median(values).toFixed(2)} (${Math.min(...values).toFixed(2)} to ${Math.max(...values).toFixed(2)})`;

/** Returns the CPU seconds used by a process's current threads. */
const cpuSeconds = (pid?: number) =>
  sum(
    readdirSync(`/proc/${pid}/task`).map((task) =>
      parseInt(readFileSync(`/proc/${pid}/task/${task}/schedstat`, "utf8")),
    ),
  ) / 1e9;

/** Returns the CPU usage over one window, in percent of a core, for all browser processes and for node 1. */
async function cpuUsage(browser: Browser, nodes: Nodes): Promise<{ page: number; node: number }> {
  const session = await browser.newBrowserCDPSession();
  const sample = async () => ({
    processes: (await session.send("SystemInfo.getProcessInfo")).processInfo,
    node: cpuSeconds(nodes.processes.get(1)?.pid),
    at: Date.now(),
  });
  const [before, after] = [await sample(), await sleep(WINDOW_MS).then(sample)];
  const page = sum(
    after.processes.map(({ id, cpuTime }) => cpuTime - (before.processes.find((one) => one.id === id)?.cpuTime ?? 0)),
  );
  return {
    page: (1e5 * page) / (after.at - before.at),
    node: (1e5 * (after.node - before.node)) / (after.at - before.at),
  };
}

async function expand(page: Page, view: string): Promise<void> {
  if (view === "trees") await row(page, "shards").getByRole("rowheader").click();
  else await page.getByRole("button", { name: /^Show \d+ healthy/ }).click();
}

/** Sends one record per second to each of 400 streams, so that the statistics of most shards change. */
function load(nodes: Nodes): NodeJS.Timeout {
  return setInterval(() => {
    const body = JSON.stringify({
      streams: Array.from({ length: 400 }, (_, app) => ({
        stream: { app },
        values: [[String(now()), "a request was answered"]],
      })),
    });
    fetch(`${nodes.url(2)}/loki/api/v1/push`, {
      method: "POST",
      body,
      headers: { "content-type": "application/json" },
    }).catch(() => console.log("a push failed"));
  }, 1000);
}

test("watching 5 nodes with 256 shards, all shards expanded, 400 records per second", async ({
  page,
  browser,
  nodes,
}) => {
  await nodes.form({ nodes: 5, shards: 256 });
  const sending = load(nodes);
  let frames: number[] = [];
  page.on("websocket", (socket) => socket.on("framereceived", ({ payload }) => frames.push(payload.length)));
  await page.goto(`${nodes.url()}/?view=cluster`);
  await expect(link(page, "257 healthy")).toBeVisible();
  await expect(page.getByText("in sync")).toHaveCount(5);
  const files = await page.evaluate(() =>
    performance.getEntries().map((entry) => (entry as PerformanceResourceTiming).transferSize ?? 0),
  );
  console.log(`first screen: ${sum(files)} bytes of files, ${sum(frames)} of updates`);
  for (const view of ["trees", "cluster"]) {
    const rounds = [];
    for (let round = 0; round < ROUNDS; round++) {
      await page.goto("about:blank");
      await sleep(1000);
      const without = await cpuUsage(browser, nodes);
      await page.goto(`${nodes.url()}/?view=${view}`);
      await expand(page, view);
      await sleep(3000);
      frames = [];
      rounds.push({ without, ...(await cpuUsage(browser, nodes)), updates: (1000 * frames.length) / WINDOW_MS });
    }
    console.log(`${view}: ${spread(rounds.map(({ updates }) => updates))} updates per second`);
    console.log(
      `  browser, % of a core: ${spread(rounds.map(({ page }) => page))}, with an empty page ${spread(rounds.map(({ without }) => without.page))}`,
    );
    console.log(
      `  node, % of a core: ${spread(rounds.map(({ node, without }) => node - without.node))} above the baseline without the page, ${spread(rounds.map(({ without }) => without.node))}`,
    );
  }
  clearInterval(sending);
});

test("latency until a restart and a record are shown", async ({ page, nodes }) => {
  await nodes.form({ shards: 16, node: "fault_injection = true" });
  await page.goto(`${nodes.url()}/?filter=sealer`);
  await expect(cell(page, "shard-0/sealer", 3)).toContainText("running");
  const [restarts, records] = [[] as number[], [] as number[]];
  for (let shard = 0; shard < 15; shard++) restarts.push(await crash(page, `shard-${shard}/sealer`, 1 + (shard % 3)));
  await page.goto(search(nodes, { tail: "1" }));
  await expect(page.getByText("Following")).toBeVisible();
  for (let at = 0; at < 15; at++)
    records.push(
      await delay(region(page, "Lines"), `record ${at}.`, () =>
        nodes.push({ app: `a${at}` }, [[now(), `record ${at}.`]], 2).then(Date.now),
      ),
    );
  console.log(
    `ms from the button to the restart: ${spread(restarts)}; from the acknowledgement to the line: ${spread(records)}`,
  );
});

/** Scrolls the list at 1,800 pixels per second and summarizes the frame times in milliseconds. */
const scroll = (page: Page, from: number) =>
  page.evaluate(async (from) => {
    const [list, times] = [document.querySelector(".scroll"), [] as number[]];
    list?.scrollTo(0, list.scrollHeight * from);
    while (times.push(await new Promise<number>(requestAnimationFrame)) <= 240) list?.scrollBy(0, 30);
    const gaps = times
      .slice(1)
      .map((at, frame) => at - (times[frame] ?? 0))
      .sort((one, other) => one - other);
    return `median ${gaps[120]?.toFixed(1)}, p95 ${gaps[228]?.toFixed(1)}, worst ${gaps.at(-1)?.toFixed(1)}`;
  }, from);

test("scrolling 100,000 lines", async ({ page, nodes }) => {
  await nodes.form({ nodes: 1 });
  const start = now() - 1_000_000_000n;
  const line = (at: number): Entry => [
    start + BigInt(at),
    `level=info msg="request answered" path=/orders/${at} status=200 took=${at % 997}ms`,
  ];
  await nodes.push(
    { service_name: "api" },
    Array.from({ length: 100_000 }, (_, at) => line(at)),
  );
  await page.goto(search(nodes, { show: "lines" }));
  await expect(page.getByText("500 lines shown")).toBeVisible();
  console.log(`ms per frame with 500 lines: ${await scroll(page, 0)}`);
  const took = await delay(page.locator("b[role=status]"), "100,000", () =>
    button(page, "Fetch up to 100,000").click().then(Date.now),
  );
  await sleep(2000);
  console.log(`ms per frame with 100,000 lines, fetched in ${took} ms: ${await scroll(page, 0.5)}`);
});

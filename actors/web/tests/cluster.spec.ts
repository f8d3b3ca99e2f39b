import { expect, type Page } from "@playwright/test";
import { randomBytes } from "node:crypto";
import { mkdirSync, rmSync } from "node:fs";
import { bytes } from "../src/format";
import type { ClusterReport } from "../src/live/wire";
import { type Entry, now } from "./nodes";
import { button, cell, expectAccessible, link, region, row, test } from "./page";

async function confirm(page: Page, verb: string, description: string | RegExp): Promise<void> {
  await expect(page.getByRole("dialog")).toContainText(description);
  await button(page.getByRole("dialog"), verb).click();
  await expect(page.getByRole("dialog")).toBeHidden();
}

test("the view shows new leaders after a node is killed, and all replicas after it restarts", async ({
  page,
  nodes,
}) => {
  await nodes.form({ shards: 6 });
  await page.goto(`${nodes.url()}/?view=cluster`);
  await expect(link(page, "7 healthy")).toBeVisible();
  await expect(region(page, "node-3")).toContainText("leads 2");
  await nodes.kill(3);
  await expect(region(page, "node-3")).toContainText("last seen");
  await expect(page.getByRole("gridcell", { name: /^offline/ })).toHaveCount(7);
  await expect(page.getByRole("gridcell", { name: /^leader/ })).toHaveCount(7);
  await expect(region(page, "node-3")).toContainText("leads 0");
  await link(page, "7 under-replicated").click();
  await expect(page.getByText("Start the offline node")).toBeVisible();
  await expectAccessible(page);
  nodes.start(3);
  await link(page, "7 healthy").click();
  await expect(page.getByRole("gridcell", { name: /^follower/ })).toHaveCount(14);
});

test("the view shows how much of its quota a tenant uses", async ({ page, nodes }) => {
  await nodes.form({ nodes: 1 });
  const feed = { method: "PUT", body: JSON.stringify({ query: '{app="a"}' }) };
  const headers = { "content-type": "application/json", "x-scope-orgid": "acme" };
  expect((await fetch(`${nodes.url()}/api/v1/feeds/errors`, { ...feed, headers })).ok).toBe(true);
  await page.goto(`${nodes.url()}/?view=cluster&tenant=acme`);
  await page.getByText("Quota of a tenant").click();
  await expect(page.getByRole("row", { name: /^feed/ })).toContainText("1 of 256");
  await expectAccessible(page);
});

test("a node that lost its data directory can be replaced from the page", async ({ page, nodes }) => {
  await nodes.form();
  await page.goto(`${nodes.url()}/?view=cluster`);
  await expect(link(page, "5 healthy")).toBeVisible();
  await nodes.kill(2);
  await button(region(page, "node-2"), "Replace…").click();
  await expect(button(page, "Replace")).toBeDisabled();
  await page.keyboard.press("Enter");
  rmSync(`${nodes.dir}/data-2`, { recursive: true });
  nodes.start(2);
  await expect(region(page, "node-2")).toContainText("is waiting to be replaced");
  await button(region(page, "node-2"), "Replace…").click();
  await confirm(page, "Replace", /4 replicas .* will be rebuilt/);
  await expect(link(page, "5 healthy")).toBeVisible();
  await button(region(page, "node-1"), "Drain…").click();
  await expect(page.getByRole("dialog")).toContainText(/4 replicas .* will stay/);
});

test("drain and rebalance describe their effect and run after confirmation", async ({ page, nodes }) => {
  await nodes.form({ nodes: 4, cluster: "rebalance = false" });
  await page.goto(`${nodes.url()}/?view=cluster`);
  const fourth = region(page, "node-4");
  await expect(link(page, "5 healthy")).toBeVisible();
  await button(fourth, "Drain…").click();
  await confirm(page, "Drain", /3 replicas .* will move to node-/);
  await expect(fourth).toContainText("0 replicas");
  await button(fourth, "Undrain…").click();
  await confirm(page, "Undrain", "can hold replicas");
  // Shard moves are planned only after the node is a voter in the metadata group again.
  await expect(async () => {
    await page.keyboard.press("Escape");
    await button(page, "Rebalance…").click();
    await expect(page.getByRole("dialog")).toContainText(/shard-\d from node-\d to node-4/, { timeout: 2000 });
  }).toPass();
  await confirm(page, "Rebalance", "These moves will start");
  await expect(fourth).toContainText(/[1-3] replica/);
});

test("a move shows its stage, size and rate", async ({ page, nodes }) => {
  await nodes.form({ nodes: 4, shards: 1, cluster: "rebalance = false", node: '[limits]\nhead_age_max = "1s"' });
  for (let request = 0; request < 16; request++) {
    await nodes.push(
      { app: "noise" },
      Array.from({ length: 1000 }, (): Entry => [now(), randomBytes(3000).toString("base64")]),
    );
  }
  await page.goto(`${nodes.url()}/?view=cluster`);
  await expect(region(page, "node-1")).toContainText(/MiB sealed, 0 B in heads/);
  await row(page, "shard-0")
    .getByRole("gridcell", { name: /^follower/ })
    .first()
    .click();
  let moved = false;
  const seen: ClusterReport["moves"] = [];
  // Concurrent writes throttle the transfer, which leaves time to observe it.
  const watching = (async () => {
    while (!moved) {
      await nodes.push({ app: "noise" }, [[now(), "more"]]);
      seen.push(...((await (await fetch(`${nodes.url()}/api/v1/nodes`)).json()) as ClusterReport).moves);
    }
  })();
  try {
    const shown = page.waitForFunction(() =>
      /to node-4 \(requested\)copying.*% of \d+ MiB, .*B\/s/.test(document.body.textContent),
    );
    await Promise.all([shown, confirm(page, "Move", /MiB will be copied to node-4/)]);
    await expect(cell(page, "shard-0", 4)).toHaveText(/^(follower|leader) \d+ MiB/);
  } finally {
    moved = true;
    await watching;
  }
  expect(seen.find(({ copy }) => copy?.bytes && copy.bytes < copy.total_bytes && copy.bytes_per_second)).toMatchObject({
    step: "copying",
    to: 4,
  });
});

test("the view shows tiered bytes once per shard, and pending and overdue deletes", async ({ page, nodes }) => {
  const url = `file://${nodes.dir}/tier`;
  mkdirSync(`${nodes.dir}/tier`);
  const cluster = `tier = { url = "${url}", after = "1s" }\ndeletes = { grace = "1s", deadline = "2s" }`;
  await nodes.form({ shards: 1, cluster, node: 'limits = { head_age_max = "1s" }' });
  await nodes.push({ app: "api" }, [[now(), randomBytes(20_000).toString("hex")]]);
  await page.goto(`${nodes.url()}/?view=cluster`);
  const storage = region(page, "Storage");
  await expect(storage).toContainText(/^0 B local in all replicas · \d+ KiB tiered/);
  const { tiered_bytes } = JSON.parse(await nodes.run("status", "--json")).storage;
  await expect(storage).toContainText(`${bytes(tiered_bytes)} tiered in ${url}`);
  await nodes.kill(3);
  await expect(page.getByRole("gridcell", { name: /^leader/ })).toHaveCount(2);
  await nodes.run("delete", '{app="api"} |= "secret"', "--since", "1h", "--yes");
  await expect(storage).toContainText("1 pending delete, 1 overdue");
  await expectAccessible(page);
  nodes.start(3);
  await expect(storage).not.toContainText("pending");
});

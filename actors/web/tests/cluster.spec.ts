import { expect, type Page } from "@playwright/test";
import { randomBytes } from "node:crypto";
import { rmSync } from "node:fs";
import type { ClusterReport } from "../src/live/wire";
import { type Entry, now } from "./nodes";
import { button, cell, expectAccessible, link, region, row, test } from "./page";

async function confirm(page: Page, verb: string, promise: string | RegExp): Promise<void> {
  await expect(page.getByRole("dialog")).toContainText(promise);
  await button(page.getByRole("dialog"), verb).click();
  await expect(page.getByRole("dialog")).toBeHidden();
}

test("a node is killed, and the view shows the new leaders and then all copies again", async ({ page, nodes }) => {
  await nodes.form({ shards: 6 });
  await page.goto(`${nodes.url()}/?view=cluster`);
  await expect(link(page, "7 whole")).toBeVisible();
  await expect(region(page, "node-3")).toContainText("leads 2");
  await nodes.kill(3);
  await expect(region(page, "node-3")).toContainText("last seen");
  await expect(page.getByRole("gridcell", { name: /^away/ })).toHaveCount(7);
  await expect(page.getByRole("gridcell", { name: /^leader/ })).toHaveCount(7);
  await expect(region(page, "node-3")).toContainText("leads 0");
  await link(page, "7 short of copies").click();
  await expect(page.getByText("Start the node that is away")).toBeVisible();
  await expectAccessible(page);
  nodes.start(3);
  await link(page, "7 whole").click();
  await expect(page.getByRole("gridcell", { name: /^follower/ })).toHaveCount(14);
});

test("a node that lost its folder is replaced from the page", async ({ page, nodes }) => {
  await nodes.form();
  await page.goto(`${nodes.url()}/?view=cluster`);
  await expect(link(page, "5 whole")).toBeVisible();
  await nodes.kill(2);
  await button(region(page, "node-2"), "Replace…").click();
  await expect(button(page, "Replace")).toBeDisabled();
  await page.keyboard.press("Enter");
  rmSync(`${nodes.folder}/data-2`, { recursive: true });
  nodes.start(2);
  await expect(region(page, "node-2")).toContainText("waits to be replaced");
  await button(region(page, "node-2"), "Replace…").click();
  await confirm(page, "Replace", /4 replicas .* will be copied anew/);
  await expect(link(page, "5 whole")).toBeVisible();
  await button(region(page, "node-1"), "Drain…").click();
  await expect(page.getByRole("dialog")).toContainText(/4 replicas .* will stay/);
});

test("a drain and a rebalance say what they will do, and then do it", async ({ page, nodes }) => {
  await nodes.form({ nodes: 4, cluster: "rebalance = false" });
  await page.goto(`${nodes.url()}/?view=cluster`);
  const fourth = region(page, "node-4");
  await expect(link(page, "5 whole")).toBeVisible();
  await button(fourth, "Drain…").click();
  await confirm(page, "Drain", /3 replicas .* will move to node-/);
  await expect(fourth).toContainText("0 replicas");
  await button(fourth, "Undrain…").click();
  await confirm(page, "Undrain", "may hold");
  // Shards are planned once the node has its vote in the metadata group back.
  await expect(async () => {
    await page.keyboard.press("Escape");
    await button(page, "Rebalance…").click();
    await expect(page.getByRole("dialog")).toContainText(/shard-\d from node-\d to node-4/, { timeout: 2000 });
  }).toPass();
  await confirm(page, "Rebalance", "These moves will begin");
  await expect(fourth).toContainText(/[1-3] replica/);
});

test("a move tells its stage, bytes and rate", async ({ page, nodes }) => {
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
  // A copy is slowed down while records are stored, so there is time to see it.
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

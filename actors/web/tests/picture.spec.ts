// The page that the simulation draws of a run.

import { expect, type Page } from "@playwright/test";
import { execFile } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { pathToFileURL } from "node:url";
import { MILLPOND } from "./nodes";
import { cell, expectAccessible, region, test } from "./page";

const PLAN = "../../simulations/plans/rehoming.json";

/** Replays a plan and opens its page, which must load nothing else. Returns the exit code. */
async function open(page: Page, plan: string): Promise<unknown> {
  const file = test.info().outputPath("run.html");
  const code = await new Promise((ended) =>
    execFile(`${MILLPOND}-simulations`, ["replay", plan, "--html", file], (error) => ended(error?.code ?? 0)),
  );
  const requests: string[] = [];
  page.on("request", (request) => requests.push(request.url()));
  await page.goto(pathToFileURL(file).href);
  expect(requests).toEqual([page.url()]);
  return code;
}

test("a run shows a lost node, its rehomed shards, the writes, and the trees at any time", async ({ page }) => {
  expect(await open(page, PLAN)).toBe(0);
  await expect(page.locator("header")).toContainText("passed");
  await expect(region(page, "node-2")).toContainText(/leads .*down.*Lose/);
  await expect(page.locator(".span.is-move").first()).toHaveAttribute("title", /from node-2 to node-\d/);
  await expect(region(page, "node-1").locator(".is-failure")).toHaveAttribute("title", /ingest.* crashed on purpose/);
  expect(await region(page, "write latency").locator("circle").count()).toBeGreaterThan(100);

  await expect(cell(page, "node", 2)).toContainText("was running");
  await page.getByLabel("Time").fill("3000");
  await expect(cell(page, "node", 2)).toContainText(/^running/);
  await expect(region(page, "History")).not.toContainText("crashed on purpose");
  await page.getByLabel("Time").fill("5000");
  await expect(region(page, "History")).toContainText("crashed on purpose");
  await cell(page, "ingest", 1).click();
  await expect(region(page, "Actor")).toContainText("ingest on node-1");
  await expectAccessible(page);
});

test("a failed run shows the violated invariant", async ({ page }) => {
  const plan = JSON.parse(readFileSync(PLAN, "utf8")) as { faults: unknown[] };
  // No cluster survives this.
  plan.faults = [1, 2, 3].map((node) => ({ at_ms: 4000, fault: { lose: { node, heedless: true } } }));
  writeFileSync(test.info().outputPath("plan.json"), JSON.stringify(plan));
  expect(await open(page, test.info().outputPath("plan.json"))).toBe(1);
  await expect(page.locator("header")).toContainText("failed");
  await expect(region(page, "Violations")).toContainText("calm: not converged");
  await expect(page.locator(".lanes .is-violation")).toHaveCount(1);
  await expectAccessible(page);
});

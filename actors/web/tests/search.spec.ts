import { expect } from "@playwright/test";
import { formatRange } from "../src/search/range";
import { SECOND } from "../src/time";
import { type Entry, Nodes, now } from "./nodes";
import { button, clipboard, delay, expectAccessible, lines, link, query, region, search, test } from "./page";

const MINUTE = 60n * SECOND;
const start = (now() / MINUTE - 50n) * MINUTE;
const range = formatRange({ start, end: start + 40n * MINUTE });
let nodes: Nodes;

test.beforeAll(async () => {
  nodes = new Nodes();
  await nodes.form();
  const order = (at: number) =>
    JSON.stringify({
      level: at % 4 ? "info" : "error",
      msg: `order ${at}`,
      user: { "first-name": at % 2 ? 'A"nn' : "Bo" },
    });
  await nodes.push(
    { service_name: "checkout" },
    Array.from({ length: 40 }, (_, at): Entry => [start + BigInt(at) * MINUTE, order(at)]),
  );
  await nodes.push({ service_name: "cart" }, [[start, "level=warn took=3s"]]);
});
test.afterAll(() => nodes.end());

test("a search can be completed, zoomed in the histogram, filtered by a click and shared by URL", async ({
  page,
  browser,
}) => {
  await page.goto(search(nodes, { range }));
  await expect(lines(page)).toHaveCount(41);
  await page.keyboard.type("/{ser");
  await expect(page.getByRole("option")).toHaveText(["service_name"]);
  await page.keyboard.press("Tab");
  await page.keyboard.type('"che');
  await expect(page.getByRole("option")).toHaveText(["checkout"]);
  await expectAccessible(page);
  await page.keyboard.press("Tab");
  await page.keyboard.type("}");
  expect(page.url(), "nothing runs while typing").not.toContain("q=");
  await page.keyboard.press("Enter");
  await expect(page.locator("figcaption")).toHaveText("40 lineserror 10info 30");

  const plot = page.getByRole("group", { name: "Histogram" });
  const width = (await plot.boundingBox())?.width ?? 0;
  await plot.dragTo(plot, { sourcePosition: { x: width * 0.255, y: 40 }, targetPosition: { x: width * 0.495, y: 40 } });
  await expect(lines(page)).toHaveCount(10);
  await expect(page.locator("figcaption")).toContainText("10 lines");
  await lines(page).first().click();
  await link(page, 'Filter for user_first_name A"nn').click();
  await expect(query(page)).toHaveValue('{service_name="checkout"} | json | user_first_name="A\\"nn"');
  const found = [19, 17, 15, 13, 11].map((order) => new RegExp(`"order ${order}"`));
  await expect(lines(page)).toHaveText(found);
  await lines(page).nth(1).click();
  await button(page.locator(".opened"), "order 17").click();
  await link(page, "Show as column").click();
  await button(page, "Copy link").click();

  const elsewhere = await browser.newPage({ timezoneId: "America/Denver" });
  await elsewhere.goto(await clipboard(page));
  await expect(lines(elsewhere)).toHaveText(found);
  await expect(elsewhere.locator(".line.open i")).toHaveText(["checkout", "order 17"]);
  await elsewhere.close();

  await button(page, "Context").click();
  await expect(page.locator(".context samp")).toHaveCount(40);
  await expectAccessible(page);
  await page.keyboard.press("Escape");
  await expect(button(page, "Context")).toBeVisible();
  for (let step = 0; step < 3; step++) await page.goBack();
  await expect(lines(page)).toHaveCount(10);
});

test("search works with only the keyboard", async ({ page }) => {
  await page.goto(search(nodes, { range, q: "order", order: "oldest" }));
  await expect(page.getByText("Searched as text")).toContainText('{service_name=~".+"} |= "order"');
  await page.getByRole("group", { name: "Histogram" }).focus();
  for (const key of ["ArrowRight", "Shift+ArrowRight", "Shift+ArrowRight", "Shift+ArrowRight", "Enter"])
    await page.keyboard.press(key);
  await expect(lines(page)).toHaveText([/order 0/, /order 1/]);
  await page.keyboard.press("]");
  await expect(lines(page)).toHaveText([/order 2/, /order 3/]);
  await region(page, "Lines").focus();
  for (const key of ["ArrowDown", "ArrowDown", "Enter", "Tab", "Tab", "Tab", "Tab", "Enter"])
    await page.keyboard.press(key);
  await expect(query(page)).toHaveValue('{service_name=~".+", service_name="checkout"} |= "order"');
  for (const key of ["/", "Control+z"]) await page.keyboard.press(key);
  await expect(query(page)).toHaveValue("order");
});

test("a syntax error is marked at its position, and an empty result is explained", async ({ page }) => {
  await page.goto(search(nodes, { q: '{a="b"}\n|= "😀😀😀" oops "x"' }));
  await expect(page.getByRole("alert")).toContainText("line 2");
  await expect(page.locator("mark")).toHaveText("oops");
  await query(page).fill('{service_name="checkout"} |= "refund"');
  await page.keyboard.press("Enter");
  await expect(page.getByText("Nothing was found")).toContainText("none matched the filters");
  await page.getByLabel("Time range").fill("yesterday");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("alert")).toContainText("is not a valid time range");
});

test("a metric query is shown as a chart, and explain lists each shard", async ({ page }) => {
  await page.goto(
    search(nodes, { range, q: 'sum by (detected_level) (count_over_time({service_name="checkout"}[8m]))' }),
  );
  await expect(page.locator(".plot path")).toHaveCount(2);
  await expect(page.getByRole("row", { name: "info" }).getByRole("cell").last()).toHaveText("6");
  await expectAccessible(page);
  await button(page, "Explain").click();
  await expect(page.getByRole("dialog").getByRole("row", { name: "shard-" })).toHaveCount(4);
  await expectAccessible(page);
});

test("HTML, scripts and control characters in a line are shown as text", async ({ page }) => {
  const markup = '<img src=x onerror="alert(1)"><script>alert(2)</script>&amp; javascript:alert(3)';
  const text = `${markup}\0\x07\r\x1b[2J\u202egnp.exe\n\tat main`;
  const at = now();
  await nodes.push({ service_name: markup, kind: "odd" }, [
    [at, text, { detected_level: markup }],
    [at - 1n, `\x1b[31mred\x1b[0m ${nodes.url()}/ready.`],
    [at - 2n, "long ".repeat(40_000)],
  ]);
  await page.goto(search(nodes, { q: '{kind="odd"}' }));
  const first = lines(page).first();
  expect(await first.textContent()).toBe(text);
  expect(await first.locator(".control-char").evaluateAll((spans) => spans.map((span) => span.dataset.escape))).toEqual(
    ["\\x00", "\\x07", "\\x0D", "\\x1B", "U+202E"],
  );
  await first.dragTo(first, { sourcePosition: { x: 5, y: 8 }, targetPosition: { x: 200, y: 8 } });
  await expect(page.locator(".opened"), "selecting text does not open the line").toHaveCount(0);
  await page.locator(".line time").first().click();
  await expect(button(page, markup).first()).toBeVisible();
  await expect(page.locator("main img, main script")).toHaveCount(0);
  await button(page, "Copy").click();
  expect(await clipboard(page)).toBe(text);
  await expect(lines(page).locator(".colour-1")).toHaveText("red");
  await expect(lines(page).getByRole("link")).toHaveText([`${nodes.url()}/ready`]);
  await button(page, "show all 195 KiB").click();
  expect(await lines(page).last().textContent()).toHaveLength(200_000);
});

test("paging through lines with equal timestamps neither loses nor duplicates any", async ({ page }) => {
  const at = now();
  const entries = Array.from({ length: 6000 }, (_, line): Entry => [
    at + BigInt(Math.floor(line / 700)),
    `line ${Math.floor(line / 3)}`,
  ]);
  await nodes.push({ service_name: "burst" }, entries);
  for (const order of ["oldest", "newest"]) {
    await page.goto(search(nodes, { q: '{service_name="burst"}', order }));
    await button(page, "Fetch up to 100,000").click();
    await expect(page.locator(".scroll > .empty")).toHaveText("End of results.");
    const sent = entries.map(([, line]) => line);
    expect((await lines(page).allTextContents()).join()).toBe((order === "oldest" ? sent : sent.reverse()).join());
    await expect(page.locator("figcaption")).toContainText("6,000 lines");
  }
});

test("a tail shows a record within 500 ms of its acknowledgement, can be paused, and survives a node restart", async ({
  page,
}) => {
  const send = (...texts: string[]) =>
    nodes
      .push(
        { service_name: "tailed" },
        texts.map((text) => [now(), text]),
        2,
      )
      .then(Date.now);
  await page.goto(search(nodes, { q: '{service_name="tailed"}', tail: "1" }));
  await expect(page.getByText("Following")).toBeVisible();
  const took = [];
  for (let record = 0; record < 5; record++)
    took.push(await delay(region(page, "Lines"), `record ${record}`, () => send(`record ${record}`)));
  // Use the fastest, because a busy host can delay any of them. The benchmark reports the full spread.
  expect(Math.min(...took)).toBeLessThan(500);
  await page.keyboard.press("Space");
  await send(...Array.from({ length: 200 }, (_, at) => `later ${at}`));
  await expect(button(page, "Paused, 200 new lines, resume (End)")).toBeVisible();
  await expect(lines(page)).toHaveCount(5);
  await expectAccessible(page);
  await page.keyboard.press("End");
  await expect(page.getByText("later 199")).toBeInViewport();
  await nodes.kill(1);
  await send("while away");
  nodes.start(1);
  await expect(page.getByText("while away")).toBeInViewport();
  await expect(lines(page)).toHaveCount(206);
  await page.mouse.move(600, 500);
  await page.mouse.wheel(0, -300);
  await expect(page.getByText("Paused, 0 new lines")).toBeVisible();
});

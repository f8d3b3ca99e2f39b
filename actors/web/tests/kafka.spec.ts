import { expect } from "@playwright/test";
import { once } from "node:events";
import { connect } from "node:net";
import { freePort, now } from "./nodes";
import { button, expectAccessible, lines, link, region, test } from "./page";

const GROUP = `<img src=x> ../a&name=b #1`;

const integer = (bytes: number, value: number) =>
  Buffer.from(
    BigInt.asUintN(8 * bytes, BigInt(value))
      .toString(16)
      .padStart(2 * bytes, "0"),
    "hex",
  );
const string = (text: string) => Buffer.concat([integer(2, Buffer.byteLength(text)), Buffer.from(text)]);

/** Commits an offset of partition 0 from outside the group, with version 2 of OffsetCommit. Returns the error code. */
async function commit(port: number, topic: string, offset: number): Promise<number> {
  const header = [integer(2, 8), integer(2, 2), integer(4, 1), string("web")];
  const caller = [string(GROUP), integer(4, -1), string(""), integer(8, -1)];
  const offsets = [integer(4, 1), string(topic), integer(4, 1), integer(4, 0), integer(8, offset), string("")];
  const request = Buffer.concat([...header, ...caller, ...offsets]);
  const socket = connect(port, "127.0.0.1");
  socket.write(Buffer.concat([integer(4, request.length), request]));
  const [response] = await once(socket, "data");
  socket.destroy();
  return response.readInt16BE(response.length - 2);
}

test("the Kafka view shows a group's lag, and a feed links to its lines", async ({ page, nodes }) => {
  const port = await freePort();
  await nodes.form({ nodes: 1, shards: 1, node: `[[listeners]]\nprotocol = "kafka"\naddress = "127.0.0.1:${port}"` });
  for (const line of ["error 1", "fine", "error 2", "fine", "error 3"])
    await nodes.push({ env: "prod" }, [[now(), line]]);
  await nodes.run("feed", "create", "errors", '{env="prod"} |= "error"');
  await expect(async () => expect(await commit(port, "errors", 1)).toBe(0)).toPass({ timeout: 60_000 });
  expect(await commit(port, "orders", 1_000_000)).toBe(0);

  await page.goto(nodes.url());
  await link(page, "Kafka").click();
  const groups = region(page, "Consumer groups");
  await expect(groups.getByRole("heading", { level: 3 })).toHaveText(GROUP);
  await expect(groups.locator("tbody tr")).toHaveText(["errors · feed2", /^ordersunknown: .* beyond the end/]);
  await button(groups, "Details").click();
  await expect(groups.locator(".partition").first().getByRole("cell")).toHaveText(["partition 0", "–", "1", "5", "2"]);
  await expectAccessible(page);

  await page.setViewportSize({ width: 375, height: 700 });
  expect(await page.locator("main").evaluate((box) => box.scrollWidth - box.clientWidth)).toBe(0);
  await link(region(page, "Feeds"), "Show lines").click();
  await expect(lines(page)).toHaveText(["error 3", "error 2", "error 1"]);
});

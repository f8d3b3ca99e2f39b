// The page names the real cause when a WebSocket fails.

import { expect } from "@playwright/test";
import { createServer, type IncomingHttpHeaders, request } from "node:http";
import { freePort } from "./nodes";
import { link, test } from "./page";

test("a failed WebSocket is blamed on the header that the proxy does not forward", async ({ page, nodes }) => {
  await nodes.form({ nodes: 1 });
  let host: string | undefined;
  // Like nginx by default, this drops the hop-by-hop headers. It serves the node under a path prefix.
  const forwarded = ({ upgrade: _, ...headers }: IncomingHttpHeaders) => ({
    ...headers,
    connection: "close",
    host: host ?? headers.host,
  });
  const port = await freePort();
  const proxy = createServer((asked, answer) => {
    const options = { method: asked.method, headers: forwarded(asked.headers) };
    const onward = request(nodes.url() + asked.url?.replace(/^\/logs/, ""), options, (response) =>
      response.pipe(answer.writeHead(response.statusCode ?? 502, response.headers)),
    );
    asked.pipe(onward.on("error", () => answer.destroy()));
  }).listen(port, "127.0.0.1");
  try {
    for (const [sentHost, cause] of [
      [undefined, "must forward the Upgrade and Connection headers"],
      ["127.0.0.1", "must forward the `Host` header"],
    ] as const) {
      host = sentHost;
      for (const view of ["tail=1", "view=trees"]) {
        await page.goto(`http://127.0.0.1:${port}/logs/?${view}`);
        await expect(page.locator("main")).toContainText(cause);
      }
    }
  } finally {
    proxy.close().closeAllConnections();
  }
});

test("a tail beyond the node's limit shows the node's error and does not blame a proxy", async ({ page, nodes }) => {
  await nodes.form({ nodes: 1 });
  await page.goto(nodes.url());
  const tails = await page.evaluateHandle(() => {
    const url = `ws://${location.host}/loki/api/v1/tail?query=${encodeURIComponent('{a="b"}')}`;
    const open = () =>
      new Promise<WebSocket>((settled) => {
        const socket = new WebSocket(url);
        socket.onopen = socket.onclose = () => settled(socket);
      });
    return Promise.all(Array.from({ length: 32 }, open));
  });
  await link(page, "Live tail").click();
  await expect(page.locator(".bar .warn")).toContainText("tails");
  await tails.evaluate((sockets) => sockets.forEach((socket) => socket.close()));
  await expect(page.getByText("Following")).toBeVisible();
});

import { expect, type Page } from "@playwright/test";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import Provider from "oidc-provider";
import { freePort } from "./nodes";
import { button, cell, expectAccessible, lines, link, search, test } from "./page";

async function signIn(page: Page, token: string): Promise<void> {
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
}

const views = (page: Page) => page.getByRole("navigation").getByRole("link");

test("a token gives access to the views of its role, in every tab, until it is revoked", async ({
  page,
  context,
  nodes,
}) => {
  await nodes.form({ secure: true });
  const reader = await nodes.run("token", "create", "reader", "--role", "read", "--select", '{service_name="ours"}');
  const operator = await nodes.run("token", "create", "operator", "--role", "operate");
  for (const [name, tenant] of [
    ["ours", "acme"],
    ["ours", "other"],
    ["theirs", "acme"],
  ] as const) {
    writeFileSync(`${nodes.dir}/${name}.log`, `${name} of ${tenant}\n`);
    await nodes.run("send", `${name}.log`, "--tenant", tenant);
  }
  await page.goto(search(nodes, { tenant: "acme", show: "lines" }));
  await signIn(page, "mpt_wrong");
  await expect(page.getByRole("alert")).toContainText("unknown token");
  await expectAccessible(page);
  await signIn(page, reader);
  await expect(views(page)).toHaveText(["Search", "Alerts", "Kafka"]);
  await expect(lines(page)).toHaveText(["ours of acme"]);
  await link(page, "Live tail").click();
  await expect(page.getByText("Following")).toBeVisible();
  await expect(lines(page)).toHaveText(["ours of acme"]);
  await nodes.run("token", "revoke", "reader");
  await expect(page.getByRole("alert")).toContainText("revoked");

  await signIn(page, operator);
  await expect(views(page)).toHaveText(["Trees", "Cluster"]);
  const tab = await context.newPage();
  await tab.goto(nodes.url());
  await expect(cell(tab, "certificates", 3)).toContainText("running");
  await button(tab, "Sign out operator").click();
  await expect(page.getByLabel("Token")).toBeVisible();
  expect(await page.evaluate(() => JSON.stringify([sessionStorage, localStorage, document.cookie]))).not.toContain(
    "mpt_",
  );
});

test("signing in with an OpenID provider returns to the original URL", async ({ page, nodes }) => {
  const [port, client_secret] = [await freePort(), "a secret: with+signs%"];
  const issuer = `http://127.0.0.1:${port}`;
  writeFileSync(`${nodes.dir}/secret`, `${client_secret}\n`);
  const grants = '[{ claim = "sub", value = "ann", roles = ["operate"] }]';
  await nodes.form({
    nodes: 1,
    secure: true,
    cluster: `[[issuers]]\nissuer = "${issuer}"\naudience = "millpond"\nsign_in = true\nscopes = []\nclient_secret_file = "secret"\ngrants = ${grants}`,
  });
  const provider = new Provider(issuer, {
    clients: [
      {
        client_id: "millpond",
        client_secret,
        redirect_uris: [`${nodes.url()}/`],
        grant_types: ["authorization_code", "refresh_token"],
      },
    ],
    features: { devInteractions: { enabled: false } },
    pkce: { required: () => true },
    issueRefreshToken: () => true,
    rotateRefreshToken: true,
  });
  const server = createServer(async (request, response) => {
    if (!request.url?.startsWith("/interaction/")) return provider.callback()(request, response);
    const grant = new provider.Grant({ accountId: "ann", clientId: "millpond" });
    grant.addOIDCScope("openid");
    return provider.interactionFinished(request, response, {
      login: { accountId: "ann" },
      consent: { grantId: await grant.save() },
    });
  }).listen(port, "127.0.0.1");
  try {
    // The provider started after the node, so wait for the node to discover it.
    await expect
      .poll(async () => (await page.request.get(`${nodes.url()}/api/v1/login`)).text())
      .toContain(`${issuer}/auth`);
    await page.goto(`${nodes.url()}/?code=planted&state=planted`);
    await expect(page.getByRole("alert")).toContainText("not started in this tab");
    await page.goto(`${nodes.url()}/?view=cluster`);
    await button(page, `Sign in with 127.0.0.1:${port}`).click();
    await expect(cell(page, "shard-0", 1)).toContainText("leader");
    expect(page.url()).toBe(`${nodes.url()}/?view=cluster`);

    // A rejected token is renewed. The second round checks that the rotated refresh token is used.
    for (let round = 0; round < 2; round++) {
      await page.evaluate(
        () =>
          (sessionStorage["millpond.login"] = JSON.stringify({
            ...JSON.parse(sessionStorage["millpond.login"]),
            token: "spent",
          })),
      );
      await page.reload();
      await expect(button(page, "Sign out ann")).toBeVisible();
    }
    const refused = await page.request.post(`${nodes.url()}/api/v1/login`, {
      data: { issuer, grant_type: "refresh_token", refresh_token: "none" },
    });
    expect([refused.status(), await refused.text()]).toEqual([400, expect.stringContaining("the issuer refused")]);
  } finally {
    server.close();
  }
});

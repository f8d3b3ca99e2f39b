import { defineConfig } from "@playwright/test";
import { existsSync } from "node:fs";

const onPath = (name: string) => (process.env.PATH ?? "").split(":").map((dir) => `${dir}/${name}`);
const executablePath =
  process.env.CHROMIUM ?? ["chromium", "chromium-browser", "google-chrome"].flatMap(onPath).find(existsSync);
if (!executablePath) throw new Error("Chromium was not found on the PATH. Install it, or set CHROMIUM to its path.");

export default defineConfig({
  testDir: "tests",
  workers: 1,
  forbidOnly: true,
  reporter: "list",
  timeout: 300_000,
  expect: { timeout: 60_000 },
  projects: [
    { name: "tests", testMatch: "*.spec.ts" },
    { name: "bench", testMatch: "bench.ts", timeout: 1_200_000 },
  ],
  use: {
    actionTimeout: 60_000,
    viewport: { width: 1360, height: 760 },
    timezoneId: "Asia/Kolkata",
    permissions: ["clipboard-read", "clipboard-write"],
    screenshot: "only-on-failure",
    // Secured nodes use a CA that the test generates.
    ignoreHTTPSErrors: true,
    // The browser can resolve only the loopback address.
    launchOptions: {
      executablePath,
      args: [
        "--disable-gpu",
        "--disable-quic",
        "--no-proxy-server",
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
      ],
    },
  },
});

// Runs real nodes on free loopback ports.

import { expect } from "@playwright/test";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { resolve } from "node:path";
import { promisify } from "node:util";

export const MILLPOND = resolve(process.env.MILLPOND ?? "../../target/debug/millpond");

// The Rust tests, which may run at the same time, use higher ports.
let lastPort = 10_100 + Math.floor(Math.random() * 1_400);

/** Returns a free port below the ephemeral range, so that it is still free when a node restarts. */
export async function freePort(): Promise<number> {
  const port = ++lastPort;
  const server = createServer().listen(port, "127.0.0.1");
  const isFree = await once(server, "listening").then(
    () => true,
    () => false,
  );
  await new Promise((closed) => server.close(closed));
  return isFree ? port : freePort();
}

export interface ClusterOptions {
  nodes?: number;
  shards?: number;
  /** Extra TOML for the cluster file and for each node file. */
  cluster?: string;
  node?: string;
  secure?: boolean;
  /** The port of a syslog listener on node 1. */
  syslogPort?: number;
}

export type Entry = [at: bigint, line: string, metadata?: Record<string, string>];

export const now = (): bigint => BigInt(Date.now()) * 1_000_000n;

export class Nodes {
  readonly dir = mkdtempSync(`${tmpdir()}/millpond-web-`);
  readonly processes = new Map<number, ChildProcess>();
  private readonly urls: string[] = [];

  async form({
    nodes = 3,
    shards = 4,
    cluster = "",
    node = "",
    secure = false,
    syslogPort,
  }: ClusterOptions = {}): Promise<void> {
    const ids = Array.from({ length: nodes }, (_, at) => at + 1);
    let text = `name = "web"\nshards = ${shards}\n${cluster}\n`;
    for (const id of ids) {
      const http = `127.0.0.1:${await freePort()}`;
      this.urls.push(`${secure ? "https" : "http"}://${http}`);
      text += `[[nodes]]\nid = ${id}\nname = "node-${id}"\npeer = "127.0.0.1:${await freePort()}"\nhttp = "${http}"\n`;
      const tls = `authentication = true\ntls = { certificate = "tls/node-${id}.pem", key = "tls/node-${id}.key", authority = "tls/authority.pem" }`;
      const syslog =
        id === 1 && syslogPort ? `[[listeners]]\nprotocol = "syslog"\naddress = "127.0.0.1:${syslogPort}"` : "";
      writeFileSync(
        `${this.dir}/node-${id}.toml`,
        `cluster = "cluster.toml"\nid = ${id}\ndata = "data-${id}"\n${secure ? tls : ""}\n${node}\n${syslog}\n`,
      );
    }
    writeFileSync(`${this.dir}/cluster.toml`, text);
    if (secure) await this.run("certs", "create", "--cluster", "cluster.toml");
    ids.forEach((id) => this.start(id));
    for (const id of ids)
      await expect(async () =>
        expect(JSON.parse(await this.run("status", "--json", "--node", this.url(id))).ready).toBe(true),
      ).toPass({ timeout: 120_000 });
  }

  url(id = 1): string {
    return this.urls[id - 1] ?? "";
  }

  start(id: number): void {
    const log = openSync(`${this.dir}/node-${id}.log`, "a");
    this.processes.set(
      id,
      spawn(MILLPOND, ["serve", "--config", `node-${id}.toml`], { cwd: this.dir, stdio: ["ignore", log, log] }),
    );
  }

  async kill(id: number): Promise<void> {
    const process = this.processes.get(id);
    if (process?.kill("SIGKILL")) await once(process, "exit");
  }

  /** Runs a CLI command as an admin and returns its output. */
  async run(...args: string[]): Promise<string> {
    const credentials = {
      MILLPOND_AUTHORITY: "tls/authority.pem",
      MILLPOND_CERTIFICATE: "tls/admin.pem",
      MILLPOND_KEY: "tls/admin.key",
    };
    const env = { MILLPOND_URL: this.url(), ...(this.url().startsWith("https") && credentials) };
    return (await promisify(execFile)(MILLPOND, args, { cwd: this.dir, env })).stdout.trim();
  }

  async push(stream: Record<string, string>, entries: Entry[], id = 1, tenant?: string): Promise<void> {
    const body = JSON.stringify({
      streams: [{ stream, values: entries.map(([at, ...rest]) => [String(at), ...rest]) }],
    });
    await expect(async () => {
      const response = await fetch(`${this.url(id)}/loki/api/v1/push`, {
        method: "POST",
        body,
        headers: { "content-type": "application/json", ...(tenant && { "x-scope-orgid": tenant }) },
      });
      expect([response.status, await response.text()]).toEqual([204, ""]);
    }).toPass({ timeout: 60_000 });
  }

  async end(failed = false): Promise<void> {
    for (const id of this.processes.keys()) {
      await this.kill(id);
      if (failed)
        console.log(`end of the log of node ${id}:\n${readFileSync(`${this.dir}/node-${id}.log`, "utf8").slice(-600)}`);
    }
    rmSync(this.dir, { recursive: true });
  }
}

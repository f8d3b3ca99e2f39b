// Two hours of an online shop's logs on three nodes, with one incident.
//
// `frontend`, `checkout` and `catalog` send OTLP, `postgres` and `sshd` send syslog, and `payments`, `mailer` and `nginx`
// are files. Twelve minutes ago, a configuration change made `payments` on the host `pay-2` fail.

import { expect } from "@playwright/test";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { connect } from "node:net";
import { freePort, type Nodes } from "./nodes";

const MINUTE = 60_000;
const REQUESTS = 3000;

/** The lines of `nginx`, all within the last hour. Each has its own `/assets/N.js`, and many share a timestamp. */
export const ACCESS_LINES = 50_000;
export const FAILURE = "connection pool exhausted";
export const CAUSE = "configuration reloaded: pool size is now 2";
/** The typical `duration_ms` of each `route` of `frontend`. */
export const ROUTES = { "/": 12, "/products": 45, "/cart": 80, "/checkout": 240 };

export interface Shop {
  /** A failed request that passed through `frontend`, `checkout` and `payments`, in five lines. */
  failedTrace: string;
  /** A request of three days ago, in one line. */
  oldTrace: string;
  /** When `payments` began to fail, in milliseconds. */
  incident: number;
}

interface Event {
  ms: number;
  service: string;
  host: string;
  level: "info" | "warn" | "error";
  text: string;
  trace?: string;
  fields?: Record<string, string | number>;
}

const hash = (seed: string) => createHash("md5").update(seed).digest("hex");
/** A repeatable number from 0 to 1. */
const random = (seed: string) => parseInt(hash(seed).slice(0, 8), 16) / 2 ** 32;
const iso = (ms: number) => new Date(ms).toISOString();

function request(number: number, ms: number, incident: number): Event[] {
  const [route = "", typical = 0] = Object.entries(ROUTES)[number % 4] ?? [];
  const [trace, order, payHost] = [hash(`trace ${number}`), 70_000 + number, number % 12 === 3 ? "pay-1" : "pay-2"];
  const fails = route === "/checkout" && payHost === "pay-2" && ms >= incident;
  const took = Math.round(typical * (0.5 + 2 * random(`took ${number}`) ** 3)) + (fails ? 900 : 0);
  const event = (
    share: number,
    service: string,
    host: string,
    level: Event["level"],
    text: string,
    fields = {},
  ): Event => ({ ms: ms + Math.round(share * took), service, host, level, text, trace, fields });
  const [method, status] = [route === "/checkout" ? "POST" : "GET", fails ? 502 : 200];
  const response = event(
    1,
    "frontend",
    `web-${1 + (number % 3)}`,
    fails ? "warn" : "info",
    `${method} ${route} returned ${status}`,
    { route, status, duration_ms: took },
  );
  if (route === "/products" && number % 100 === 1)
    return [event(0.5, "catalog", "app-1", "error", `image ${number} was not found in the cache`), response];
  if (route === "/products")
    return [event(0.5, "catalog", "app-1", "info", `listed ${number % 40} products`), response];
  if (route !== "/checkout") return [response];
  return [
    event(0, "checkout", "app-1", "info", `placing order ${order}`, { order }),
    event(0.1, "payments", payHost, "info", `charging card for order ${order}`, { order }),
    fails
      ? event(0.9, "payments", payHost, "error", `${FAILURE} after waiting ${took - 90} ms`, { order })
      : event(0.8, "payments", payHost, "info", `charged ${10 + (number % 90)} EUR`, { order }),
    event(
      0.95,
      "checkout",
      "app-1",
      fails ? "warn" : "info",
      `order ${order} ${fails ? "was not paid" : "is confirmed"}`,
      { order },
    ),
    response,
  ];
}

async function sendOtlp(nodes: Nodes, events: Event[]): Promise<void> {
  const attributes = (values: object) =>
    Object.entries(values).map(([key, value]) => ({
      key,
      value: { [typeof value === "number" ? "intValue" : "stringValue"]: value },
    }));
  const origin = ({ service, host }: Event) => `${service} ${host}`;
  const groups = [...new Set(events.map(origin))].map((key) => events.filter((event) => origin(event) === key));
  const resourceLogs = groups.map((group) => ({
    resource: { attributes: attributes({ "service.name": group[0]?.service, "host.name": group[0]?.host }) },
    scopeLogs: [
      {
        logRecords: group.map(({ ms, level, text, trace, fields = {} }) => ({
          timeUnixNano: `${ms}000000`,
          severityText: level.toUpperCase(),
          body: { stringValue: text },
          traceId: trace,
          attributes: attributes(fields),
        })),
      },
    ],
  }));
  const init = {
    method: "POST",
    body: JSON.stringify({ resourceLogs }),
    headers: { "content-type": "application/json" },
  };
  await expect(async () => expect((await fetch(`${nodes.url(2)}/v1/logs`, init)).status).toBe(200)).toPass({
    timeout: 60_000,
  });
}

async function sendSyslog(nodes: Nodes, port: number, times: number[]): Promise<void> {
  const messages = times.map((ms, at) =>
    at % 5
      ? `<30>1 ${iso(ms)} db-1 postgres 812 - - checkpoint complete: wrote ${100 + at} buffers\n`
      : `<36>1 ${iso(ms)} pay-2 sshd ${2000 + at} - - Connection closed by 192.0.2.${at % 250} port ${40_000 + at}\n`,
  );
  await once(connect(port, "127.0.0.1").end(messages.join("")).resume(), "close");
  // Syslog has no acknowledgements.
  const stored = () =>
    nodes.run("query", '{service_name=~"postgres|sshd"}', "--since", "3h", "--limit", "1000", "--raw");
  await expect.poll(async () => (await stored()).split("\n").length).toBe(times.length);
}

async function sendFile(nodes: Nodes, name: string, lines: string[]): Promise<void> {
  writeFileSync(`${nodes.dir}/${name}`, `${lines.join("\n")}\n`);
  await nodes.run("send", name, "--node", nodes.url(3));
}

/** Forms a cluster of three nodes and fills it. */
export async function openShop(nodes: Nodes): Promise<Shop> {
  const syslogPort = await freePort();
  await nodes.form({ syslogPort });
  const end = Date.now() - 5000;
  const incident = end - 12 * MINUTE;
  const spread = (count: number, minutes: number) =>
    Array.from({ length: count }, (_, at) => Math.round(end - minutes * MINUTE * (1 - at / count)));
  const oldTrace = hash("old trace");
  const events: Event[] = [
    {
      ms: end - 72 * 60 * MINUTE,
      service: "checkout",
      host: "app-1",
      level: "info",
      text: "placing order 17",
      trace: oldTrace,
    },
    { ms: incident - 500, service: "payments", host: "pay-2", level: "info", text: CAUSE },
    ...spread(REQUESTS, 120).flatMap((ms, number) => request(number, ms, incident)),
  ];
  const payments = events.filter(({ service }) => service === "payments");
  await sendOtlp(
    nodes,
    events.filter(({ service }) => service !== "payments"),
  );
  await sendSyslog(nodes, syslogPort, spread(300, 120));
  // In a JSON file, `level` and `host` become labels.
  await sendFile(
    nodes,
    "payments.ndjson",
    payments.map(({ ms, text, trace, fields, ...labels }) =>
      JSON.stringify({ time: iso(ms), message: text, traceId: trace, ...labels, ...fields }),
    ),
  );
  await sendFile(
    nodes,
    "mailer.log",
    spread(400, 120).map(
      (ms, at) =>
        `time=${iso(ms)} level=info msg="mail sent" template=${at % 3 ? "receipt" : "welcome"} took=${20 + (at % 70)}ms`,
    ),
  );
  await sendFile(
    nodes,
    "nginx.log",
    spread(ACCESS_LINES, 50).map(
      (ms, at) =>
        `${iso(ms).slice(0, 19)}Z 198.51.100.${at % 200} "GET /assets/${at}.js HTTP/1.1" 200 ${500 + (at % 9000)}`,
    ),
  );
  return { failedTrace: payments.findLast(({ level }) => level === "error")?.trace ?? "", oldTrace, incident };
}

// Requests to the node that served the page. All paths are relative to the page.

import { address } from "./address";

/** What the node said to a request that it did not carry out. Status 0: it said nothing. */
export class Refusal extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

export const messageOf = (error: unknown): string => (error instanceof Error ? error.message : String(error));

/** The session sets both. `renew` is called when the token is refused, and says whether there is a new one. */
export const credentials = { token: "", renew: async (_why: string): Promise<boolean> => false };

function headers(): Record<string, string> {
  const { tenant } = address.value;
  return {
    "x-loki-response-encoding-flags": "categorize-labels",
    ...(credentials.token && { authorization: `Bearer ${credentials.token}` }),
    // A header holds no wide character. The node says what is wrong with such a name.
    ...(tenant && { "x-scope-orgid": tenant.replace(/[^ -~]/g, "?") }),
  };
}

async function request<T>(path: string, init: RequestInit, mayRenew = true): Promise<T> {
  const answer = await fetch(path, { ...init, headers: { ...headers(), ...init.headers } }).catch(() => {
    throw new Refusal(0, "The node does not answer. Every other node serves this page too.");
  });
  if (answer.ok) return answer.json();
  const why = (await answer.text()).trim() || `The node answered ${answer.status}.`;
  if (answer.status === 401 && mayRenew && (await credentials.renew(why))) return request(path, init, false);
  throw new Refusal(answer.status, why);
}

export const get = <T>(path: string): Promise<T> => request(path, {});

export const post = <T>(path: string, body: object = {}): Promise<T> =>
  request(path, { method: "POST", body: JSON.stringify(body), headers: { "content-type": "application/json" } });

export type Parameters = Record<string, string | number | bigint>;

const form = (parameters: Parameters) =>
  new URLSearchParams(Object.entries(parameters).map(([name, value]) => [name, String(value)]));

/** Asks one of Loki's routes. */
export const ask = <T>(route: string, parameters: Parameters, signal: AbortSignal): Promise<T> =>
  request(`loki/api/v1/${route}`, { method: "POST", body: form(parameters), signal });

export const base64url = (bytes: string): string =>
  btoa(bytes).replace(/=/g, "").replace(/\+/g, "-").replace(/\//g, "_");

/** A WebSocket takes no headers, so they travel as subprotocols. */
export function connect(path: string, parameters: Parameters): WebSocket {
  const url = new URL(`${path}?${form(parameters)}`, location.href.replace(/^http/, "ws"));
  const packed = Object.entries(headers()).map(([name, value]) => `${name}.${base64url(value)}`);
  return Object.assign(new WebSocket(url, ["millpond", ...packed]), { binaryType: "arraybuffer" });
}

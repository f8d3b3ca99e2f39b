// HTTP and WebSocket requests to the node that served the page. All paths are relative to the page.

import { address } from "./address";

/** An error response from the node. Status 0 means that there was no response. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

export const messageOf = (error: unknown): string => (error instanceof Error ? error.message : String(error));

/** Set by the session module. `renew` is called if the token is rejected, and returns true if it got a new one. */
export const credentials = { token: "", renew: async (_why: string): Promise<boolean> => false };

function headers(): Record<string, string> {
  const { tenant } = address.value;
  return {
    "x-loki-response-encoding-flags": "categorize-labels",
    ...(credentials.token && { authorization: `Bearer ${credentials.token}` }),
    // Header values must be ASCII. The node then rejects the name with a useful error.
    ...(tenant && { "x-scope-orgid": tenant.replace(/[^ -~]/g, "?") }),
  };
}

async function request<T>(path: string, init: RequestInit, mayRenew = true): Promise<T> {
  const response = await fetch(path, { ...init, headers: { ...headers(), ...init.headers } }).catch(() => {
    throw new ApiError(0, "The node is not responding. You can open this page on any other node.");
  });
  if (response.ok) return response.json();
  const why = (await response.text()).trim() || `The node responded with status ${response.status}.`;
  if (response.status === 401 && mayRenew && (await credentials.renew(why))) return request(path, init, false);
  throw new ApiError(response.status, why);
}

export const get = <T>(path: string): Promise<T> => request(path, {});

export const post = <T>(path: string, body: object = {}): Promise<T> =>
  request(path, { method: "POST", body: JSON.stringify(body), headers: { "content-type": "application/json" } });

export type Parameters = Record<string, string | number | bigint>;

const form = (parameters: Parameters) =>
  new URLSearchParams(Object.entries(parameters).map(([name, value]) => [name, String(value)]));

/** Calls a route of the Loki API. */
export const lokiRequest = <T>(route: string, parameters: Parameters, signal: AbortSignal): Promise<T> =>
  request(`loki/api/v1/${route}`, { method: "POST", body: form(parameters), signal });

export const base64url = (bytes: string): string =>
  btoa(bytes).replace(/=/g, "").replace(/\+/g, "-").replace(/\//g, "_");

/** Opens a WebSocket. Browsers cannot set headers on one, so they are sent as subprotocols. */
export function connect(path: string, parameters: Parameters): WebSocket {
  const url = new URL(`${path}?${form(parameters)}`, location.href.replace(/^http/, "ws"));
  const protocols = Object.entries(headers()).map(([name, value]) => `${name}.${base64url(value)}`);
  return Object.assign(new WebSocket(url, ["millpond", ...protocols]), { binaryType: "arraybuffer" });
}

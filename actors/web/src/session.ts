// Who uses the page. The token lives in the open tabs of this origin and ends with the last of them.
//
// It is no cookie: a browser would send that to every other port of the same host.

import { credentials, get, messageOf } from "./api";
import { comeBack, type Login, type Provider, refresh } from "./oidc";
import { Store } from "./store";

export type Role = "write" | "read" | "operate" | "admin";

export interface Identity {
  name: string;
  roles: Role[];
  tenants: string[];
  select: string | null;
}

interface Session {
  /** Undefined until the node has answered; null where a sign-in is needed. */
  identity?: Identity | null;
  providers: Provider[];
  trouble?: string;
}

const LOGIN = "millpond.login";
const tabs = new BroadcastChannel(LOGIN + location.pathname);
let login: Login | null = null;

export const session = new Store<Session>({ providers: [] });

export const may = (role: Role): boolean =>
  session.value.identity?.roles.some((has) => has === role || has === "admin") ?? false;

function keep(next: Login | null): void {
  login = next;
  credentials.token = next?.token ?? "";
  sessionStorage.setItem(LOGIN, JSON.stringify(next));
}

function leave(trouble?: string): void {
  keep(null);
  session.set({ ...session.value, identity: null, trouble });
}

async function enter(next: Login | null): Promise<void> {
  keep(next);
  try {
    session.set({ providers: session.value.providers, identity: await get<Identity>("api/v1/whoami") });
  } catch (error) {
    leave(messageOf(error));
  }
}

export async function signIn(token: string): Promise<void> {
  if (!/^[!-~]+$/.test(token)) return leave("This is no token. A token has no blanks and no special letters.");
  await enter({ token });
}

export function signOut(): void {
  tabs.postMessage("out");
  leave();
}

// An issuer may take a refresh token only once. So one request of one tab renews it, and the others are told.
credentials.renew = async (why) => {
  const refused = login;
  const proof = refused?.refresh;
  const renew = async () => {
    if (login !== refused || !proof) return;
    keep(await refresh(proof).catch(() => null));
    if (login) tabs.postMessage({ login, replaces: refused.token });
  };
  if (proof) await navigator.locks.request(LOGIN, renew);
  const renewed = login !== null && login !== refused;
  if (!renewed) leave(why);
  return renewed;
};

tabs.onmessage = ({ data }: MessageEvent<"who" | "out" | { login: Login; replaces?: string }>) => {
  if (data === "out") leave();
  else if (data === "who") login && session.value.identity && tabs.postMessage({ login });
  else if (!login) void enter(data.login);
  else if (login.token === data.replaces) keep(data.login);
};

export async function begin(): Promise<void> {
  try {
    const { needs_token, providers } = await get<{ needs_token: boolean; providers: Provider[] }>("api/v1/login");
    session.set({ providers });
    const known: Login | null = (await comeBack()) ?? JSON.parse(sessionStorage.getItem(LOGIN) ?? "null");
    if (known || !needs_token) return await enter(known);
    leave();
    tabs.postMessage("who");
  } catch (error) {
    leave(messageOf(error));
  }
}

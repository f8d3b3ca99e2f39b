// The browser's part of a sign-in by OpenID Connect: the authorization code flow with PKCE. The node redeems the code.

import { replace } from "./address";
import { base64url, post } from "./api";

export interface Provider {
  issuer: string;
  client_id: string;
  scope: string;
  authorization_endpoint: string | null;
}

/** A token, and how to get the next one where an issuer gave it. */
export interface Login {
  token: string;
  refresh?: { issuer: string; refresh_token: string };
}

interface Attempt {
  issuer: string;
  state: string;
  verifier: string;
  back: string;
}

const ATTEMPT = "millpond.attempt";
const encode = (bytes: Uint8Array) => base64url(String.fromCharCode(...bytes));
const random = () => encode(crypto.getRandomValues(new Uint8Array(32)));
const redirect_uri = location.origin + location.pathname;

/** Sends the browser to the issuer. */
export async function leaveFor({ issuer, client_id, scope, authorization_endpoint }: Provider): Promise<void> {
  if (!isSecureContext) throw new Error("A sign-in at an issuer needs this page under an https:// address.");
  if (!authorization_endpoint?.startsWith("http")) {
    throw new Error(`The node has not reached ${issuer}. Its log says why. Reload to try again.`);
  }
  const attempt: Attempt = { issuer, state: random(), verifier: random(), back: location.href };
  sessionStorage.setItem(ATTEMPT, JSON.stringify(attempt));
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(attempt.verifier));
  const challenge = { code_challenge: encode(new Uint8Array(digest)), code_challenge_method: "S256" };
  const url = new URL(authorization_endpoint);
  const asked = { response_type: "code", client_id, scope, redirect_uri, state: attempt.state, ...challenge };
  Object.entries(asked).forEach(([name, value]) => url.searchParams.set(name, value));
  location.assign(url);
}

async function redeem(issuer: string, proof: Record<string, string>): Promise<Login> {
  const given = await post<{ id_token: string; refresh_token: string | null }>("api/v1/login", { issuer, ...proof });
  const refresh_token = given.refresh_token ?? proof.refresh_token;
  return { token: given.id_token, refresh: refresh_token ? { issuer, refresh_token } : undefined };
}

/** Ends the sign-in that the browser comes back from, if any. */
export async function comeBack(): Promise<Login | undefined> {
  const said = new URLSearchParams(location.search);
  if (!said.has("state")) return undefined;
  const attempt: Attempt | null = JSON.parse(sessionStorage.getItem(ATTEMPT) ?? "null");
  sessionStorage.removeItem(ATTEMPT);
  replace(attempt?.back ?? redirect_uri);
  if (attempt?.state !== said.get("state") || (said.get("iss") ?? attempt.issuer) !== attempt.issuer) {
    throw new Error("This sign-in was not begun in this tab. Sign in again.");
  }
  const code = said.get("code");
  if (!code) throw new Error(`The issuer refused the sign-in: ${said.get("error_description") ?? said.get("error")}`);
  return redeem(attempt.issuer, {
    grant_type: "authorization_code",
    code,
    code_verifier: attempt.verifier,
    redirect_uri,
  });
}

export const refresh = ({ issuer, refresh_token }: NonNullable<Login["refresh"]>): Promise<Login> =>
  redeem(issuer, { grant_type: "refresh_token", refresh_token });

// The browser side of OpenID Connect sign-in: the authorization code flow with PKCE. The node redeems the code.

import { replace } from "./address";
import { base64url, post } from "./api";

export interface Provider {
  issuer: string;
  client_id: string;
  scope: string;
  authorization_endpoint: string | null;
}

/** A token and, if the issuer provided one, its refresh token. */
export interface Login {
  token: string;
  refresh?: { issuer: string; refresh_token: string };
}

interface Attempt {
  issuer: string;
  state: string;
  verifier: string;
  returnUrl: string;
}

const ATTEMPT = "millpond.attempt";
const encode = (bytes: Uint8Array) => base64url(String.fromCharCode(...bytes));
const random = () => encode(crypto.getRandomValues(new Uint8Array(32)));
const redirect_uri = location.origin + location.pathname;

/** Redirects the browser to the issuer. */
export async function redirectToIssuer({ issuer, client_id, scope, authorization_endpoint }: Provider): Promise<void> {
  if (!isSecureContext)
    throw new Error("Signing in with an identity provider requires this page to be served over HTTPS.");
  if (!authorization_endpoint?.startsWith("http")) {
    throw new Error(`The node cannot reach ${issuer}. See the node's log for the reason, and reload to try again.`);
  }
  const attempt: Attempt = { issuer, state: random(), verifier: random(), returnUrl: location.href };
  sessionStorage.setItem(ATTEMPT, JSON.stringify(attempt));
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(attempt.verifier));
  const challenge = { code_challenge: encode(new Uint8Array(digest)), code_challenge_method: "S256" };
  const url = new URL(authorization_endpoint);
  const parameters = { response_type: "code", client_id, scope, redirect_uri, state: attempt.state, ...challenge };
  Object.entries(parameters).forEach(([name, value]) => url.searchParams.set(name, value));
  location.assign(url);
}

async function redeem(issuer: string, grant: Record<string, string>): Promise<Login> {
  const tokens = await post<{ id_token: string; refresh_token: string | null }>("api/v1/login", { issuer, ...grant });
  const refresh_token = tokens.refresh_token ?? grant.refresh_token;
  return { token: tokens.id_token, refresh: refresh_token ? { issuer, refresh_token } : undefined };
}

/** Completes the sign-in if the URL is a redirect from the issuer. */
export async function completeSignIn(): Promise<Login | undefined> {
  const parameters = new URLSearchParams(location.search);
  if (!parameters.has("state")) return undefined;
  const attempt: Attempt | null = JSON.parse(sessionStorage.getItem(ATTEMPT) ?? "null");
  sessionStorage.removeItem(ATTEMPT);
  replace(attempt?.returnUrl ?? redirect_uri);
  if (attempt?.state !== parameters.get("state") || (parameters.get("iss") ?? attempt.issuer) !== attempt.issuer) {
    throw new Error("This sign-in was not started in this tab. Sign in again.");
  }
  const code = parameters.get("code");
  if (!code)
    throw new Error(
      `The principal provider rejected the sign-in: ${parameters.get("error_description") ?? parameters.get("error")}`,
    );
  return redeem(attempt.issuer, {
    grant_type: "authorization_code",
    code,
    code_verifier: attempt.verifier,
    redirect_uri,
  });
}

export const refresh = ({ issuer, refresh_token }: NonNullable<Login["refresh"]>): Promise<Login> =>
  redeem(issuer, { grant_type: "refresh_token", refresh_token });

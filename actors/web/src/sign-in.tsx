// The sign-in form: a token field and a button for each identity provider.

import { useState } from "preact/hooks";
import { messageOf } from "./api";
import { redirectToIssuer } from "./oidc";
import { session, signIn } from "./session";
import { useStore } from "./store";
import { ErrorMessage } from "./ui/notice";

export function SignIn() {
  const { providers, errorText } = useStore(session);
  const [token, setToken] = useState("");
  const submit = (event: Event) => {
    event.preventDefault();
    void signIn(token.trim());
  };
  const failed = (error: unknown) => session.set({ ...session.value, errorText: messageOf(error) });
  return (
    <form class="sign-in" onSubmit={submit}>
      <h2>Sign in</h2>
      {providers.map((provider) => (
        <button type="button" onClick={() => redirectToIssuer(provider).catch(failed)}>
          Sign in with {new URL(provider.issuer).host}
        </button>
      ))}
      <label for="token">Token</label>
      <input
        id="token"
        type="password"
        required
        autofocus
        value={token}
        onInput={(event) => setToken(event.currentTarget.value)}
      />
      <button class="primary">Sign in</button>
      <ErrorMessage why={errorText} />
      <p class="faint">
        An admin can create a token with <code>millpond token create NAME --role read,operate</code>
      </p>
    </form>
  );
}

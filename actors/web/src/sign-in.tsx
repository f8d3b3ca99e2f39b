// The form for a token, and the way to an issuer.

import { useState } from "preact/hooks";
import { messageOf } from "./api";
import { leaveFor } from "./oidc";
import { session, signIn } from "./session";
import { useStore } from "./store";
import { Trouble } from "./ui/notice";

export function SignIn() {
  const { providers, trouble } = useStore(session);
  const [token, setToken] = useState("");
  const submit = (event: Event) => {
    event.preventDefault();
    void signIn(token.trim());
  };
  const failed = (error: unknown) => session.set({ ...session.value, trouble: messageOf(error) });
  return (
    <form class="sign-in" onSubmit={submit}>
      <h2>Sign in</h2>
      {providers.map((provider) => (
        <button type="button" onClick={() => leaveFor(provider).catch(failed)}>
          Sign in at {new URL(provider.issuer).host}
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
      <Trouble why={trouble} />
      <p class="faint">
        An admin makes one with <code>millpond token create NAME --role read,operate</code>
      </p>
    </form>
  );
}

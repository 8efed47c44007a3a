// The sign-in page.

import { useEffect, useRef, useState } from "preact/hooks";
import { sendWithToken } from "../api/http";
import { IDENTITY_REQUEST, parseIdentity, useIdentity } from "../api/identity";
import { loadProvider, startSignIn } from "../api/oidc";
import { signIn } from "../api/token";
import { useLoad } from "../lib/load";
import { Button } from "../ui/button";
import { Notice } from "../ui/feedback";
import { Checkbox, TextField, valuesOf } from "../ui/fields";
import { Brand } from "./sidebar";

/** `reason` explains why the previous credential did not work. `dismiss` leaves the page. */
export function SignIn({ reason, dismiss }: { reason: string | null; dismiss: () => void }) {
  const form = useRef<HTMLFormElement>(null);
  const [problem, setProblem] = useState(reason);
  useEffect(() => {
    document.title = "Sign in · Millrace";
    form.current?.querySelector("input")?.focus();
  }, []);
  const onSubmit = async (event: Event) => {
    event.preventDefault();
    const values = valuesOf(form.current!);
    try {
      await verifyAndSignIn(values("token").trim(), Boolean(values("persist")));
      dismiss();
    } catch (error) {
      setProblem((error as Error).message);
    }
  };
  return (
    <main class="sign-in">
      <Brand />
      <form ref={form} class="card stack padded" onSubmit={onSubmit}>
        <h1>Sign in</h1>
        <SingleSignOn onError={(error) => setProblem(error.message)} />
        <TextField label="Access token" name="token" isSecret required hint="The console can do only what it allows." />
        <Checkbox name="persist">Stay signed in on this browser</Checkbox>
        {!isSecureContext && (
          <Notice tone="warning">This connection has no TLS, so the token is sent in plaintext.</Notice>
        )}
        {problem && <Notice tone="bad">{problem}</Notice>}
        <Button type="submit" kind="primary">
          Sign in
        </Button>
        {!useIdentity().auth_required && <Button onClick={dismiss}>Continue without a token</Button>}
      </form>
      <p>
        A new server prints its root token at startup, or writes it to the file <code>root-token</code> in its data
        directory.
      </p>
    </main>
  );
}

function SingleSignOn({ onError }: { onError: (error: Error) => void }) {
  const { data: provider, error } = useLoad(loadProvider, []);
  if (error) return <Notice tone="warning">{error.message}</Notice>;
  if (!provider) return null;
  if (!isSecureContext) return <Notice tone="warning">Single sign-on needs a connection with TLS.</Notice>;
  return (
    <>
      <Button kind="primary" onClick={() => startSignIn(provider).catch(onError)}>
        Sign in with single sign-on
      </Button>
      <small class="divider">or</small>
    </>
  );
}

/** Uses `secret` from now on, or throws an error if the server does not accept it. */
export async function verifyAndSignIn(secret: string, isPersistent: boolean) {
  if (!/^[!-~]+$/.test(secret)) throw new Error("An access token has only visible ASCII characters.");
  const identity = parseIdentity(await sendWithToken(IDENTITY_REQUEST, secret));
  if (!identity.principal) throw new Error("This server did not issue that token.");
  signIn(secret, isPersistent);
}

// Sign-in with OpenID Connect: the authorization code flow with PKCE (RFC 7636), as a public client.
//
// The console does not verify the token. The server does, on every request.

import { fromArray } from "../lib/bytes";
import { link, navigate } from "../lib/router";
import { recall, remember } from "../lib/storage";

export interface Provider {
  issuer: string;
  client_id: string;
  scope: string;
  authorization_endpoint: string;
  token_endpoint: string;
}

/** What the tab remembers while it shows the provider's page. */
interface Attempt {
  provider: Provider;
  state: string;
  verifier: string;
  /** The view that the user had asked for. */
  view: string;
}

const CALLBACK = link(["callback"]);
const TIMEOUT_MS = 30_000;

/** Returns the provider, or null if the server has none for the console. */
export async function loadProvider(signal: AbortSignal): Promise<Provider | null> {
  const response = await fetch("/console/sign-in.json", { signal, cache: "no-store" });
  // A proxy may respond with a page.
  const body = await response.json().catch(() => ({}));
  if (!response.ok) throw new Error(`Single sign-on is unavailable: ${body.message ?? `status ${response.status}`}`);
  return body.oidc ?? null;
}

/** Leaves for the provider's page. It needs a secure context, in which browsers offer SHA-256. */
export async function startSignIn(provider: Provider) {
  const random = () => toBase64Url(crypto.getRandomValues(new Uint8Array(32)));
  const attempt: Attempt = { provider, state: random(), verifier: random(), view: location.pathname + location.search };
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(attempt.verifier));
  const url = new URL(provider.authorization_endpoint);
  const parameters = {
    response_type: "code",
    client_id: provider.client_id,
    scope: provider.scope,
    redirect_uri: location.origin + CALLBACK,
    state: attempt.state,
    code_challenge: toBase64Url(new Uint8Array(digest)),
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  remember("sessionStorage", "sign-in", JSON.stringify(attempt));
  location.assign(url);
}

/** Returns the token if the provider has just redirected the browser here, and restores the user's view. */
export async function finishSignIn(): Promise<string | undefined> {
  if (location.pathname !== CALLBACK) return undefined;
  const response = new URLSearchParams(location.search);
  const attempt: Attempt | null = JSON.parse(recall("sessionStorage", "sign-in") ?? "null");
  remember("sessionStorage", "sign-in", null);
  navigate(attempt?.view ?? link([]), { replace: true });
  // Otherwise, a link with someone else's code could sign the user in as that person.
  if (!attempt || response.get("state") !== attempt.state) throw new Error("This tab did not start that sign-in.");
  if (response.has("iss") && response.get("iss") !== attempt.provider.issuer) {
    throw new Error("The response is from another provider.");
  }
  if (!response.has("code")) throw refusal(Object.fromEntries(response));
  return redeem(response.get("code")!, attempt);
}

async function redeem(code: string, { provider, verifier }: Attempt): Promise<string> {
  const body = new URLSearchParams({
    grant_type: "authorization_code",
    code,
    code_verifier: verifier,
    client_id: provider.client_id,
    redirect_uri: location.origin + CALLBACK,
  });
  const request: RequestInit = { method: "POST", body, credentials: "omit", signal: AbortSignal.timeout(TIMEOUT_MS) };
  const tokens: Record<string, string> = await fetch(provider.token_endpoint, request)
    .then((response) => response.json())
    .catch(() => {
      throw new Error(`The provider did not respond. Check that it allows requests from ${location.origin} (CORS).`);
    });
  // Some providers issue opaque access tokens, which the server cannot verify.
  const token = tokens.access_token?.split(".").length === 3 ? tokens.access_token : tokens.id_token;
  if (!token) throw refusal(tokens);
  return token;
}

function refusal({ error, error_description }: Record<string, string>): Error {
  return new Error(`The provider issued no token: ${error_description ?? error ?? "its response has no JWT"}`);
}

function toBase64Url(bytes: Uint8Array): string {
  return btoa(fromArray(bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

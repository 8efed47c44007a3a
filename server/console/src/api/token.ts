// The user's access token. It leaves the browser only in the `authorization` header.

import { recall, remember } from "../lib/storage";
import { Store } from "../lib/store";

export const token = new Store(recall("sessionStorage", "token") ?? recall("localStorage", "token"));

/** The reason why the user was signed out or could not sign in, for the sign-in page. */
export const rejection = new Store<string | null>(null);

/** Uses `secret` until the tab is closed, or with `isPersistent` in every tab until the user signs out. */
export function signIn(secret: string, isPersistent: boolean) {
  remember("sessionStorage", "token", isPersistent ? null : secret);
  remember("localStorage", "token", isPersistent ? secret : null);
  rejection.set(null);
  token.set(secret);
}

export function signOut(reason: string | null = null) {
  remember("sessionStorage", "token", null);
  if (recall("localStorage", "token") === token.value) remember("localStorage", "token", null);
  rejection.set(reason);
  token.set(null);
}

// Signing out in one tab also signs out the other tabs that use the stored token.
addEventListener("storage", ({ oldValue, newValue }) => {
  if (oldValue !== null && oldValue === token.value && newValue === null) signOut();
});

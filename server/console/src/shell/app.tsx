// The root component: identifies the user, and shows either the sign-in page or the console.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { sendForText } from "../api/http";
import { IDENTITY_REQUEST, IdentityContext, parseIdentity } from "../api/identity";
import { rejection, token } from "../api/token";
import { useLoad } from "../lib/load";
import { currentUrl } from "../lib/router";
import { useStore } from "../lib/store";
import { Await } from "../ui/feedback";
import { Toast } from "../ui/toast";
import { Sidebar } from "./sidebar";
import { SignIn } from "./sign_in";
import { View } from "./views";

export function App() {
  const secret = useStore(token);
  const reason = useStore(rejection);
  const [wantsSignIn, setWantsSignIn] = useState(false);
  const loaded = useLoad((signal) => sendForText(IDENTITY_REQUEST, signal).then(parseIdentity), [secret, reason]);
  const dismiss = () => {
    setWantsSignIn(false);
    rejection.set(null);
  };
  return (
    <Await loaded={loaded}>
      {(identity) => (
        <IdentityContext.Provider value={identity}>
          {!identity.principal && (identity.auth_required || wantsSignIn || reason) ? (
            <SignIn reason={reason} dismiss={dismiss} />
          ) : (
            <Console signIn={() => setWantsSignIn(true)} />
          )}
        </IdentityContext.Provider>
      )}
    </Await>
  );
}

function Console({ signIn }: { signIn: () => void }) {
  const url = useStore(currentUrl);
  const main = useRef<HTMLElement>(null);
  const shownPath = useRef(url.pathname);
  useLayoutEffect(() => {
    // Like a page load, a new view moves the focus to its start.
    if (shownPath.current !== url.pathname) main.current?.focus();
    shownPath.current = url.pathname;
  }, [url.pathname]);
  return (
    <div class="console">
      <button class="skip button" onClick={() => main.current?.focus()}>
        Skip to content
      </button>
      <Sidebar signIn={signIn} />
      <main ref={main} key={url.pathname} tabIndex={-1}>
        <View url={url} />
      </main>
      <Toast />
    </div>
  );
}

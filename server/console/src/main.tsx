// The entry point of the console.

import { render } from "preact";
import { finishSignIn } from "./api/oidc";
import { rejection } from "./api/token";
import { interceptLinks } from "./lib/router";
import { applyTheme } from "./lib/theme";
import { App } from "./shell/app";
import { verifyAndSignIn } from "./shell/sign_in";

applyTheme();
interceptLinks();
void finishSignIn()
  .then((secret) => (secret ? verifyAndSignIn(secret, false) : undefined))
  .catch((error: Error) => rejection.set(`The sign-in failed. ${error.message}`))
  .then(() => render(<App />, document.getElementById("app")!));

// Tests signing in through the OpenID Connect provider at OIDC_ISSUER, whose only user is alice.

import assert from "node:assert/strict";
import { api, browserTest, target } from "./harness.mjs";

const { OIDC_ISSUER: issuer } = process.env;
const OPTIONS = { token: null, otherOrigin: issuer };

browserTest(
  "single sign-on returns to the requested view, with the grants of the principal",
  async (page) => {
    const grant = { ops: ["list-basins"], basins: { prefix: "" } };
    await api("POST", "/grants", { principal: "oidc:alice", grant });
    await page.open("/grants?tab=your-permissions");
    await page.button("Sign in with single sign-on").click();
    await page.sees("oidc:alice");
    await page.sees("list-basins");
    assert.equal(page.url(), `${target}/console/grants?tab=your-permissions`);
    assert.deepEqual(await page.evaluate(() => Object.keys(sessionStorage)), ["millrace.token"]);
    await page.button("Sign out").click();
    await page.field("Access token").waitFor();
  },
  OPTIONS,
);

browserTest(
  "a response with another state is not redeemed, and a refusal is shown",
  async (page) => {
    const redeemed = [];
    page.on("request", (request) => request.method() === "POST" && redeemed.push(request.url()));
    const responses = [
      [() => "code=foreign&state=foreign", "This tab did not start that sign-in."],
      [(state) => `error=access_denied&state=${state}`, "The provider issued no token: access_denied"],
    ];
    for (const [query, message] of responses) {
      await page.route(`${issuer}/authorize*`, (route) => {
        const state = new URL(route.request().url()).searchParams.get("state");
        return route.fulfill({ status: 302, headers: { location: `${target}/console/callback?${query(state)}` } });
      });
      await page.open("");
      await page.button("Sign in with single sign-on").click();
      await page.sees(message);
    }
    assert.deepEqual(redeemed, []);
  },
  OPTIONS,
);

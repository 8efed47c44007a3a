// Runs oidc-provider on the port in the first argument. The client `orders-service` gets JWTs for the audience
// `millrace` with the client credentials grant. They last for the seconds in the second argument.

import { generateKeyPairSync } from "node:crypto";

import Provider from "oidc-provider";

const [port, lifetimeSeconds] = process.argv.slice(2).map(Number);
const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
const client = {
  client_id: "orders-service",
  client_secret: "orders-secret",
  grant_types: ["client_credentials"],
  redirect_uris: [],
  response_types: [],
};
const provider = new Provider(`http://127.0.0.1:${port}`, {
  clients: [client],
  jwks: { keys: [key] },
  ttl: { ClientCredentials: lifetimeSeconds },
  features: {
    clientCredentials: { enabled: true },
    devInteractions: { enabled: false },
    resourceIndicators: {
      enabled: true,
      defaultResource: () => "urn:millrace",
      getResourceServerInfo: () => ({ audience: "millrace", scope: "kafka", accessTokenFormat: "jwt" }),
    },
  },
});
provider.on("grant.success", () => console.log("issued a token"));
provider.listen(port, "127.0.0.1");

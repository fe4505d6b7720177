// Runs oidc-provider with its own login pages, which take any password: provider.mjs PORT CERT KEY
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const [port, cert, key] = process.argv.slice(2);
const client = {
  application_type: "native",
  redirect_uris: ["http://127.0.0.1:7409/callback"],
  grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
};
const provider = new Provider(`https://127.0.0.1:${port}`, {
  clients: [
    { ...client, client_id: "public", token_endpoint_auth_method: "none" },
    { ...client, client_id: "confidential", client_secret: "a secret+with/signs" },
  ],
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  features: { deviceFlow: { enabled: true } },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, email_verified: true, groups: ["platform"] }),
  }),
});
createServer({ cert: readFileSync(cert), key: readFileSync(key) }, provider.callback()).listen(Number(port), "127.0.0.1");

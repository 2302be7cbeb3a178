// An OpenID Connect provider on loopback. Each line of standard input replaces its settings, and is answered with "ok".
import { once } from "node:events";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import Provider from "oidc-provider";

function create({ issuer, keys, secret, seconds, groups, redirect }) {
  const service = { grant_types: ["client_credentials"], response_types: [], redirect_uris: [] };
  const browser = { grant_types: ["authorization_code", "refresh_token"], redirect_uris: [redirect] };
  return new Provider(issuer, {
    jwks: { keys }, // the first one signs
    clients: [
      { client_id: "billing", client_secret: secret, ...service },
      { client_id: "console", client_secret: secret, ...browser },
    ],
    cookies: { keys: [secret] },
    pkce: { required: () => true },
    ttl: { AccessToken: seconds, ClientCredentials: seconds },
    issueRefreshToken: () => true,
    rotateRefreshToken: true,
    extraTokenClaims: () => ({ groups }),
    features: {
      clientCredentials: { enabled: true },
      resourceIndicators: {
        enabled: true,
        defaultResource: () => "urn:quorumlog",
        useGrantedResource: () => true,
        getResourceServerInfo: () => ({ scope: "", audience: "quorumlog", accessTokenFormat: "jwt" }),
      },
    },
  });
}

let handle;
const server = createServer((request, response) => {
  response.setHeader("Content-Security-Policy", "default-src 'unsafe-inline'"); // its pages name a font on the web
  handle(request, response);
});
console.info = console.error;
for await (const line of createInterface({ input: process.stdin })) {
  const settings = JSON.parse(line);
  const { hostname, port } = new URL(settings.issuer);
  handle = create(settings).callback();
  if (settings.down) server.close().closeAllConnections();
  else if (!server.listening) await once(server.listen(port, hostname), "listening");
  console.log("ok");
}
process.exit();

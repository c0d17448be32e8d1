// An OpenID provider with one client, whose login page accepts any user. Arguments: its port, and where the client's logins end.
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");
const { default: Provider } = require("oidc-provider");

const [port, callback] = process.argv.slice(2);
const provider = new Provider(`http://127.0.0.1:${port}`, {
  clients: [
    {
      client_id: "shop",
      client_secret: "secret",
      redirect_uris: [callback],
      grant_types: ["authorization_code", "refresh_token"],
    },
  ],
  claims: { email: ["email", "email_verified"], profile: ["name"] },
  // The built-in pages load fonts from the internet.
  features: { devInteractions: { enabled: false } },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, email: sub, email_verified: true }) }),
  issueRefreshToken: () => true,
  // A browser that misses one renewal then has a session that cannot be renewed again.
  rotateRefreshToken: true,
});

async function logIn(request, response) {
  if (request.method === "GET") {
    response.setHeader("content-type", "text/html");
    response.end('<form method="post"><input name="user"></form>');
    return;
  }

  const accountId = new URLSearchParams(await text(request)).get("user");
  const grant = new provider.Grant({ accountId, clientId: "shop" });
  grant.addOIDCScope("openid email profile");
  await provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}

const serveProtocol = provider.callback();
createServer((request, response) => {
  const serve = request.url.startsWith("/interaction/") ? logIn : serveProtocol;
  serve(request, response);
}).listen(Number(port), "127.0.0.1");

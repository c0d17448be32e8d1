// The application for Express, with each source of a method that `method-override` offers.
const { appendFileSync } = require("node:fs");
const express = require("express");
const methodOverride = require("method-override");

const app = express();
app.set("trust proxy", "loopback");
app.use(express.urlencoded({ extended: true }), express.json(), express.raw({ type: "*/*", limit: "1mb" }));
for (const source of ["X-HTTP-Method-Override", "X-HTTP-Method", "X-Method-Override", "_method"]) {
  app.use(methodOverride(source));
}
app.use(methodOverride((request) => request.body?._method));

app.use((request, response) => {
  const served = {
    method: request.method,
    path: request.path,
    url: `${request.protocol}://${request.host}${request.path}`,
    client: request.ip,
    api_key: request.get("api_key") ?? null,
  };
  appendFileSync(process.env.JOURNAL, `${JSON.stringify(served)}\n`);
  response.send("served");
});
app.listen(Number(process.argv[2]), "127.0.0.1");

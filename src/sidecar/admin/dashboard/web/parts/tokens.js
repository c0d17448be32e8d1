// Asks for the admin token or a login. What is typed in is kept only after the sidecar has accepted it.

import { ApiError, request, setToken } from "../core/api.js";
import { h } from "../core/dom.js";
import { restartPolls } from "../core/poll.js";
import { redraw } from "../core/redraw.js";
import { field, form } from "./forms.js";
import { prose } from "./labels.js";
import { empty, notice } from "./states.js";

const LOGIN_MARK = "#login=";
let problem = "";
addEventListener("hashchange", () => {
  problem = "";
  if (takeLogin()) restartPolls();
});
takeLogin();

/** Takes the login out of the address that `outrigger operators login` prints, so that no link to a view has it. */
function takeLogin() {
  if (!location.hash.startsWith(LOGIN_MARK)) return false;
  setToken(location.hash.slice(LOGIN_MARK.length));
  history.replaceState(null, "", "#/");
  return true;
}

export function signIn() {
  const hint =
    "Enter the login that `outrigger operators login` prints, or the value of `admin.token`. Only this tab keeps it.";
  return h(
    "div.card.sign-in",
    {},
    empty("lock", "This sidecar asks for a token", prose(hint)),
    tokenForm("Login or admin token", (token) => request("/v1/status", { token })),
  );
}

export function operatorPrompt() {
  /** @param {string} token */
  const verify = async (token) => {
    // The sidecar is not to see an operator's token that was pasted out of habit.
    if (!token.startsWith("orl1.")) throw new ApiError(403, "This is not a login.");
    await request("/v1/status", { token });
  };
  return notice(
    "info",
    prose("You see only this sidecar's requests. For those of others, get a login with `outrigger operators login`."),
    tokenForm("Login", verify),
  );
}

/**
 * @param {string} label
 * @param {(token: string) => Promise<unknown>} verify
 */
function tokenForm(label, verify) {
  /** @param {Record<string, string>} values */
  const submit = async (values) => {
    const token = values.token.trim().split(LOGIN_MARK).pop() ?? "";
    try {
      await verify(token);
      problem = "";
      setToken(token);
      restartPolls();
    } catch (thrown) {
      const error = ApiError.from(thrown);
      problem = error.status === 401 ? "The sidecar does not accept this token." : error.message;
      redraw();
    }
  };
  return form(
    submit,
    field(label, "token", { type: "password", required: true }),
    h("button.primary", {}, "Unlock"),
    problem && h("p.toned.bad", { role: "alert" }, problem),
  );
}

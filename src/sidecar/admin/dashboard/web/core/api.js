// Requests to the admin API, with the token of this tab.

import { load, save } from "./storage.js";

/** Well above the two seconds that a sidecar waits for members, and the four that it waits for the store. */
const TIMEOUT_MS = 10_000;
let storedToken = load("sessionStorage", "token");

export class ApiError extends Error {
  /**
   * @param {number} status 0 without a response.
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }

  /** @param {unknown} error */
  static from(error) {
    return error instanceof ApiError ? error : new ApiError(500, String(error));
  }
}

export function hasToken() {
  return storedToken !== "";
}

/**
 * One token is enough, because a login also opens the admin API.
 * @param {string} token
 */
export function setToken(token) {
  storedToken = token;
  save("sessionStorage", "token", token);
}

/**
 * @template T
 * @param {string} path
 * @param {{ body?: object, token?: string }} options With a body, the method is POST.
 * @returns {Promise<T>}
 * @throws {ApiError}
 */
export async function request(path, { body, token = storedToken } = {}) {
  const headers = new Headers(body && { "Content-Type": "application/json" });
  // A header takes one character for each byte.
  if (token) headers.set("Authorization", `Bearer ${String.fromCharCode(...new TextEncoder().encode(token))}`);
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(path, {
    method: body ? "POST" : "GET",
    headers,
    body: JSON.stringify(body),
    signal,
  }).catch(() => {
    throw new ApiError(0, signal.aborted ? "The sidecar does not answer" : "The sidecar cannot be reached");
  });
  const answer = await response.json().catch(() => null);
  if (response.ok && answer) return answer;
  throw new ApiError(response.status, answer?.detail ?? `Unreadable response with status ${response.status}`);
}

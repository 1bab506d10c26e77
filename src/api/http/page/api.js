// Requests to the node that serves the console. The console sends only GET requests, and the node
// rejects every other method from a web page.

// Longer than the node's default request timeout, so that its more specific error arrives first.
const REQUEST_TIMEOUT_MS = 15_000;

// The token is never stored, so it is gone when the tab is closed or reloaded.
let token = "";

export function setToken(newToken) {
  token = newToken;
}

export function hasToken() {
  return token !== "";
}

// An error response from the node. Other errors mean that the node did not respond.
export class ApiError extends Error {
  constructor(status, body) {
    super(body.error ?? `the node responded with status ${status}`);
    this.status = status;
  }
}

// Sends a request and returns the response, whatever its status. Empty parameters are omitted.
export function request(path, parameters = {}, { accept = "application/json", timeoutMs = REQUEST_TIMEOUT_MS } = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  const headers = { Accept: accept, "X-Requested-With": "console" };
  if (token) headers.Authorization = `Bearer ${token}`;
  const url = query ? `${path}?${query}` : path;
  return fetch(url, { headers, cache: "no-store", signal: AbortSignal.timeout(timeoutMs) });
}

export async function toApiError(response) {
  return new ApiError(response.status, await response.json().catch(() => ({})));
}

// Returns the JSON body of a successful response, and throws otherwise.
export async function getJson(path, parameters, options) {
  const response = await request(path, parameters, options);
  if (!response.ok) throw await toApiError(response);
  return response.json();
}

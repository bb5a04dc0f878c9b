/* Logging in and out. The token is kept in this tab's sessionStorage and is sent only in the Authorization header. */
const IDENTITY_MS = 3_000; // how often the role and grants are fetched again
const LOCK_KEYSPACE = "kvstore-bucket-locks"; // no pattern matches it
const login = { token: recall("token"), identity: null, grants: [], needed: false, asked: false, timer: 0 };

function recall(name) {
  try { return sessionStorage.getItem(`kvstore-${name}`) ?? ""; } catch { return ""; }
}
/* Returns whether it was stored. Otherwise it lasts until reload. */
function remember(name, value) {
  try { sessionStorage.setItem(`kvstore-${name}`, value); return true; } catch { return false; }
}

const mayMonitor = () => !login.identity || Boolean(login.identity.role);
const mayView = (name) => mayMonitor() || name === "keys" || (name === "workflows" && runKeyspaces().length > 0);
/* The grants that limit access to keys, each with the name of one keyspace, or null if nothing does. */
const ownGrants = () => (!login.identity || login.identity.role === "admin" ? null : login.grants);
const isPattern = (grant) => grant.keyspace.endsWith("*");

function fetchWith(token, path, options) {
  const headers = { ...options?.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  return fetch(path, { ...options, headers, redirect: "error", cache: "no-store" });
}

async function authorizedFetch(path, options) {
  const { token } = login, response = await fetchWith(token, path, options);
  if (response.status === 401 && !login.needed && token === login.token) {
    if (login.token || login.identity) logOut("Your access has expired or was revoked. Log in again.");
    else askForToken();
  }
  return response;
}

function askForToken() {
  login.needed = true;
  disconnect();
  showLogin();
  byId("login-problem").textContent = recall("notice");
  remember("notice", "");
  byId("token").focus();
}

/* Reloads the page, which discards everything that was loaded with the token. */
function logOut(notice) {
  login.needed = true;
  forgetDrafts();
  remember("token", "");
  remember("notice", notice);
  location.reload();
}

/* Adds `named`: the grants, with a pattern's repeated for each keyspace that it matches. */
async function withKeyspaces(identity, token) {
  let names = [];
  if (identity.grants.some(isPattern)) {
    const response = await fetchWith(token, "/v1/keyspaces", { signal: AbortSignal.timeout(SILENT_MS) }).catch(() => null);
    names = response?.ok ? (await response.json()).map((row) => row.name) : [...new Set(login.grants.map((grant) => grant.keyspace))];
  }
  const matching = (grant) => names.filter((name) => name.startsWith(grant.keyspace.slice(0, -1)) && name !== LOCK_KEYSPACE);
  return { ...identity, named: identity.grants.flatMap((grant) => (isPattern(grant) ? matching(grant).map((keyspace) => ({ ...grant, keyspace })) : grant)) };
}

async function refreshIdentity() {
  let identity = null;
  try {
    const response = await authorizedFetch("/v1/whoami", { signal: AbortSignal.timeout(SILENT_MS) });
    if (response.ok) identity = await withKeyspaces(await response.json(), login.token);
  } catch { /* shown as a lost connection */ }
  if (!login.needed) takeIdentity(identity);
}

/* `identity` is null if the node did not answer. Without a role there is no event feed, so this sets the status. */
function takeIdentity(identity) {
  login.asked = true;
  if (identity) Object.assign(login, { identity: identity.authentication ? identity : null, grants: identity.named });
  if (!mayMonitor()) {
    disconnect();
    setStatus(identity ? "live" : "gone");
    if (!mayView(view.name)) openView();
  } else if (!source) connect();
  clearTimeout(login.timer);
  if (identity?.authentication ?? true) login.timer = setTimeout(refreshIdentity, IDENTITY_MS);
  changed();
}

/* Returns the reason if it fails. */
async function logIn(token) {
  if (!/^[!-~]{1,4096}$/.test(token)) return "A token consists of ASCII characters without spaces.";
  let identity;
  try {
    const response = await fetchWith(token, "/v1/whoami", { signal: AbortSignal.timeout(SILENT_MS) });
    if (response.status === 401) return "The token is wrong, expired or revoked.";
    if (response.status === 429) return "Too many attempts. Wait a moment and try again.";
    if (!response.ok) return `The node cannot check the token now (HTTP ${response.status}).`;
    identity = await withKeyspaces(await response.json(), token);
  } catch {
    return "The node did not answer.";
  }
  Object.assign(login, { token, needed: false });
  remember("token", token);
  byId("token").value = "";
  takeIdentity(identity);
  return "";
}

function showLogin() {
  const { identity, needed, token } = login;
  document.body.classList.toggle("locked", needed);
  byId("login").hidden = !needed;
  byId("account").hidden = !identity && !token;
  fill(byId("principal"), `${identity?.name} ${identity?.role}`, () => [identity?.name, identity?.role ? ` (${identity.role})` : null]);
  byId("logout").hidden = !token;
  byId("raw").hidden = Boolean(token) || !mayMonitor(); // links cannot carry the header
  for (const link of document.querySelectorAll("nav a")) link.hidden = !mayView(link.dataset.view);
}

byId("plaintext").hidden = isSecureContext;
byId("login").addEventListener("submit", async (event) => {
  event.preventDefault();
  byId("login-problem").textContent = await logIn(byId("token").value.trim());
});
byId("logout").addEventListener("click", () => logOut(""));
onChange(showLogin);

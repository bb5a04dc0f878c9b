/* The key browser. Editing requires --dashboard-writes and uses compare-and-set, so concurrent writes are never lost. */
const SCAN_LIMIT = 100, PAGES_MAX = 50; // pages stop at shard boundaries, so they may be short or empty
const browser = { items: [], cursor: null, query: null, chosen: null, opened: false };

const decodeField = (item, name) => (item[name] !== undefined ? fromText(item[name]) : atob(item[`${name}_base64`]));
const isText = (data) => { try { utf8.decode(bytesOf(data)); return true; } catch { return false; } };
const percent = (key) => Array.from(key, (character) => (/[A-Za-z0-9_~-]/.test(character) ? character : `%${character.charCodeAt(0).toString(16).padStart(2, "0").toUpperCase()}`)).join("");

async function fetchJson(path, options) {
  const response = await authorizedFetch(path, { ...options, headers: { Accept: "application/json", ...options?.headers } });
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.detail ?? response.statusText), { code: body.code });
  return body;
}

async function scan(query, cursor) {
  const { keyspace, prefix, start } = query;
  const range = start === undefined ? `prefix=${percent(prefix)}` : `start=${percent(start)}`;
  browser.query = query;
  if (!cursor) browser.items = [];
  browser.cursor = cursor;
  const enough = browser.items.length + SCAN_LIMIT;
  try {
    for (let pages = 0; pages < PAGES_MAX && browser.items.length < enough; pages += 1) {
      const limit = enough - browser.items.length, from = browser.cursor ? `&cursor=${encodeURIComponent(browser.cursor)}` : "";
      const page = await fetchJson(`/v1/kv/${encodeURIComponent(keyspace)}?${range}&limit=${limit}${from}`);
      if (browser.query !== query) return; // superseded by a newer scan
      browser.items.push(...page.items.map((item) => ({ ...item, key: decodeField(item, "key"), value: decodeField(item, "value") })));
      browser.cursor = page.cursor;
      if (!page.cursor) break;
    }
    showFound("");
  } catch (error) {
    showFound(error.message);
  }
}

function showFound(problem) {
  byId("found").replaceChildren(...browser.items.map((item) => el("li", {}, el("button", {
    type: "button", "aria-current": item.key === browser.chosen?.key ? "true" : undefined, click: () => choose(item),
  }, el("span", { class: "key" }, keyText(item.key)), el("span", { class: "dim" }, bytes(item.value.length))))));
  byId("found-none").textContent = problem || (browser.items.length ? "" : browser.cursor ? "No matching keys so far. Select More to continue." : "No matching keys.");
  byId("found-none").hidden = !problem && browser.items.length > 0;
  byId("more").hidden = !browser.cursor;
}

function choose(item) {
  browser.chosen = item;
  for (const button of byId("found").querySelectorAll("button")) button.removeAttribute("aria-current");
  byId("found").children[browser.items.indexOf(item)]?.firstChild.setAttribute("aria-current", "true");
  const shard = shardOfKey(item.key);
  const facts = [
    `revision ${item.mod_revision}`, `create revision ${item.create_revision}`, `version ${item.version}`, bytes(item.value.length),
    shard ? `shard ${shard.id}, leader ${shard.leader ?? "none"}` : "",
  ];
  const [text, form] = pretty(item.value);
  byId("value").replaceChildren(
    el("h3", {}, keyText(item.key)), el("p", { class: "facts" }, ...facts.filter(Boolean).map((fact) => el("span", {}, fact)), el("span", {}, form)),
    el("pre", { tabindex: "0", "aria-label": "Value" }, text),
    ...(mayEdit(browser.query?.keyspace, item.key) ? [el("div", { class: "row" }, isText(item.value) && el("button", { type: "button", click: () => edit(item) }, "Edit"), el("button", { type: "button", class: "danger", click: (event) => remove(item, event.target) }, "Delete"))] : []),
  );
}

const PRETTY_MAX = 200_000; // characters; more would make the page slow
function pretty(value) {
  if (!value) return ["", "empty"];
  if (!isText(value)) {
    const rows = [];
    for (let at = 0; at < Math.min(value.length, 4_096); at += 16) {
      const part = value.slice(at, at + 16);
      const hex = Array.from(part, (character) => character.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
      rows.push(`${at.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${part.replace(/[^\x20-\x7e]/g, ".")}`);
    }
    return [rows.join("\n") + (value.length > 4_096 ? "\n…" : ""), "binary"];
  }
  const text = utf8.decode(bytesOf(value));
  if (text.length > PRETTY_MAX) return [`${text.slice(0, PRETTY_MAX)}…`, "text, truncated"];
  try {
    const parsed = JSON.parse(text);
    // Skip formatting if JavaScript might round a large number.
    if (typeof parsed === "object" && !/[0-9]{16}/.test(text)) return [JSON.stringify(parsed, null, 2), "JSON"];
  } catch { /* not JSON: show as text */ }
  return [text, "text"];
}

/* -- editing -- */

/* Without `key`: whether any key of the keyspace may be edited. */
function mayEdit(keyspace, key) {
  const allows = (grant) => grant.keyspace === keyspace && grant.access !== "read" && (key?.startsWith(decodeField(grant, "prefix")) ?? true);
  return Boolean(cluster.hello?.writes) && (ownGrants()?.some(allows) ?? true);
}

async function change(operation) {
  const keyspace = browser.query?.keyspace ?? byId("keyspace").value;
  return fetchJson(`/v1/batch/${encodeURIComponent(keyspace)}`, {
    method: "POST", body: JSON.stringify({ operations: [{ op: "cas", ...operation }] }), headers: { "Content-Type": "application/json" },
  });
}

function edit(item) {
  const keyField = el("input", { class: "key", "aria-label": "Key", placeholder: "key", hidden: Boolean(item) });
  const area = el("textarea", { "aria-label": "Value", spellcheck: "false" });
  area.value = item ? utf8.decode(bytesOf(item.value)) : "";
  const feedback = el("span", { role: "status" });
  const save = async () => {
    const key = item ? item.key : fromText(keyField.value), value = fromText(area.value);
    try {
      const condition = item ? { revision: item.mod_revision } : { absent: true };
      const { revision } = await change({ key_base64: toBase64(key), value_base64: toBase64(value), ...condition });
      const saved = { key, value, mod_revision: revision, create_revision: item?.create_revision ?? revision, version: (item?.version ?? 0) + 1 };
      if (item) browser.items[browser.items.indexOf(item)] = saved;
      else browser.items.push(saved);
      showFound("");
      choose(saved);
    } catch (error) {
      feedback.textContent = error.code === "CONFLICT" ? (item ? "The key changed after you loaded it. Scan again." : "This key already exists.") : error.message;
    }
  };
  byId("value").replaceChildren(el("h3", {}, item ? keyText(item.key) : "New key"), keyField, area, el("div", { class: "row" },
    el("button", { type: "button", class: "primary", click: save }, "Save"), el("button", { type: "button", click: () => (item ? choose(item) : byId("value").replaceChildren()) }, "Cancel"), feedback));
  (item ? area : keyField).focus();
}

async function remove(item, button) {
  if (button.textContent === "Delete") {
    button.textContent = "Really delete?";
    return;
  }
  try {
    await change({ key_base64: toBase64(item.key), revision: item.mod_revision });
    browser.items.splice(browser.items.indexOf(item), 1);
    byId("value").replaceChildren(el("p", { class: "empty" }, `${keyText(item.key)} was deleted.`));
    showFound("");
  } catch (error) {
    button.textContent = error.code === "CONFLICT" ? "The key has changed. Scan again" : error.message;
  }
}

/* -- event handlers -- */

byId("scan").addEventListener("submit", (event) => {
  event.preventDefault();
  scan({ keyspace: byId("keyspace").value, prefix: fromText(byId("prefix").value) });
});
byId("more").addEventListener("click", () => scan(browser.query, browser.cursor));
byId("new").addEventListener("click", () => edit(null));

function scanGrant(grant) {
  byId("keyspace").value = grant.keyspace;
  byId("prefix").value = grant.prefix ?? "";
  scan({ keyspace: grant.keyspace, prefix: decodeField(grant, "prefix") });
}

function showBrowser() {
  const grants = ownGrants();
  const names = grants ? [...new Set(grants.map((grant) => grant.keyspace))] : Object.values(cluster.keyspaces);
  fill(byId("grants"), JSON.stringify(grants), () => (grants ?? []).map((grant) => el(
    "button", { type: "button", class: "pill", click: () => scanGrant(grant) },
    `${grant.keyspace}: ${keyText(decodeField(grant, "prefix")) || "all keys"} (${grant.access})`,
  )));
  byId("scan").hidden = grants?.length === 0;
  if (grants?.length === 0) showFound("You have no grant on any keyspace, so keys and values are not shown.");
  fill(byId("keyspace"), names.join("\n"), () => names.map((name) => el("option", {}, name)));
  byId("new").hidden = !mayEdit(browser.query?.keyspace);
  byId("mode").textContent = cluster.hello?.writes ? "" : grants ? "read-only" : "read-only; start the node with --dashboard-writes to edit keys";
  if (!browser.opened && names.length) {
    browser.opened = true;
    if (grants && !browser.wanted) scanGrant(grants[0]);
    else scan(browser.wanted ?? { keyspace: names[0], prefix: "" });
  }
}

function openKeys(fields) {
  if (!fields.has("start")) return;
  browser.wanted = { keyspace: fields.get("keyspace") ?? "default", start: atob(fields.get("start")) };
  browser.opened = false;
}
onChange(() => { if (view.name === "keys") showBrowser(); });

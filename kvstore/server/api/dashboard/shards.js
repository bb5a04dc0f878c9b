/* The paged, sortable shard list, searchable by id, key or node. */
const PAGE = 50;
/* Mirrors the address. */
const list = { sort: "key", down: false, page: 0, find: "", unwell: false };
const COLUMNS = [
  ["id", "Shard", (shard) => shard.id], ["key", "From key", (shard) => shard.place], ["", "To key"], ["leader", "Leader", (shard) => shard.leader ?? ""],
  ["", "Replicas"], ["bytes", "Size", (shard) => shard.bytes], ["reads", "Reads/s", (shard) => shard.reads], ["writes", "Writes/s", (shard) => shard.writes],
  ["", "Epoch"], ["trouble", "State", (shard) => shard.trouble],
];
const RIGHT = new Set(["Size", "Reads/s", "Writes/s"]);

function found() {
  const text = list.find.trim();
  let shards = list.unwell ? cluster.shards.filter((shard) => shard.trouble) : cluster.shards;
  if (text) {
    // Shard ids and node names take precedence. Quoted text is always a key.
    const quoted = /^"(.*)"$/.exec(text), named = quoted ? undefined : shardById(Number(text));
    const key = unescaped(quoted ? quoted[1] : text); // each keyspace has a shard for it
    const isOn = (shard) => shard.voters.includes(text) || shard.learners.includes(text) || shard.leader === text;
    if (named) shards = shards.filter((shard) => shard === named);
    else if (!quoted && cluster.places.has(text)) shards = shards.filter(isOn);
    else shards = shards.filter((shard) => holds(shard, key) && !isHidden(shard.start) && !isHidden(shard.end));
  }
  const value = COLUMNS.find(([name]) => name === list.sort)[2];
  const order = (a, b) => { const one = value(a), other = value(b); return one < other ? -1 : one > other ? 1 : a.place - b.place; };
  return [...shards].sort(list.down ? (a, b) => order(b, a) : order);
}

function showList() {
  const shards = found(), pages = Math.max(1, Math.ceil(shards.length / PAGE));
  list.page = Math.max(0, Math.min(list.page, pages - 1));
  const first = list.page * PAGE, shown = shards.slice(first, first + PAGE);
  byId("page").textContent = shards.length ? `${first + 1}–${first + shown.length} of ${shards.length.toLocaleString("en")}` : "";
  byId("before").disabled = list.page === 0;
  byId("after").disabled = list.page >= pages - 1;
  byId("list").hidden = !shards.length;
  byId("none").hidden = shards.length > 0;
  const advice = cluster.shards.some((shard) => isHidden(shard.end)) ? "Your role hides shard bounds, so enter a shard id or node name." : "Enter a shard id, key or node name.";
  byId("none").textContent = list.unwell && !list.find ? "All shards are healthy." : `No match for “${list.find}”. ${advice}`;
  showHeadings();
  keyed(byId("list").tBodies[0], shown, (shard) => shard.id, makeShard, renewShard);
}

function showHeadings() {
  const row = byId("list").tHead.rows[0];
  fill(row, "made", () => COLUMNS.map(([name, label]) => {
    const cell = el("th", { scope: "col", class: RIGHT.has(label) ? "n" : label === "Epoch" || label === "To key" ? "wide-only" : undefined });
    cell.append(name ? el("button", { type: "button", click: () => sortBy(name) }, label) : label);
    return cell;
  }));
  COLUMNS.forEach(([name], index) => {
    const cell = row.cells[index];
    if (name === list.sort) cell.setAttribute("aria-sort", list.down ? "descending" : "ascending");
    else cell.removeAttribute("aria-sort");
  });
}

function changeList(changes) {
  const { sort, down, page, find, unwell } = { ...list, page: 0, ...changes };
  goTo(addressOf("shards", { find, unwell: unwell && 1, sort: sort !== "key" && sort, down: down && 1, page: page > 0 && page + 1 }), { replace: true });
}

const sortBy = (sort) => changeList({ sort, down: list.sort === sort ? !list.down : ["bytes", "reads", "writes", "trouble"].includes(sort) });

function makeShard() {
  return el("tr", {}, ...COLUMNS.map(([, label]) => el("td", { "data-label": label, class: RIGHT.has(label) ? "n" : label === "Epoch" || label === "To key" ? "wide-only" : undefined })));
}

function renewShard(row, shard) {
  const many = Object.keys(cluster.keyspaces).length > 1;
  const key = (text) => el("span", { class: "key", title: text }, text);
  const texts = [
    [shard.id, () => [el("b", {}, String(shard.id))]],
    [[shard.start, many], () => [many && el("span", { class: "dim" }, `${keyspaceName(shard.keyspace)} / `), shard.start ? key(keyText(shard.start)) : el("span", { class: "dim" }, "first key")]],
    [shard.end, () => [shard.end ? key(keyText(shard.end)) : el("span", { class: "dim" }, "last key")]],
    [shard.leader, () => [shard.leader ? nodeName(shard.leader) : el("span", { class: "pill bad" }, "none")]],
    [[shard.voters, shard.learners], () => [el("span", { class: "chips" }, ...shard.voters.filter((name) => name !== shard.leader).map(nodeName), ...shard.learners.map((name) => el("span", { class: "dim" }, `${name} (learner)`)))]],
    [shard.bytes, () => [bytes(shard.bytes)]], [shard.reads, () => [count(shard.reads)]], [shard.writes, () => [count(shard.writes)]],
    [[shard.version, shard.conf], () => [`${shard.version}.${shard.conf}`]],
    [shard.trouble, () => [shard.trouble ? el("span", { class: shard.trouble >= TROUBLE.quorum ? "pill bad" : "pill warning" }, TROUBLE_TEXT[shard.trouble]) : el("span", { class: "dim" }, "healthy")]],
  ];
  row.setAttribute("aria-selected", String(picked.shard?.id === shard.id));
  const down = cluster.nodes.map((node) => (node.state.up ? 1 : 0)).join("");
  texts.forEach(([value, make], index) => fill(row.cells[index], JSON.stringify([shard.id, value, down, document.documentElement.dataset.theme]), make));
}

const turnPage = (step) => changeList({ page: list.page + step });

byId("before").addEventListener("click", () => turnPage(-1));
byId("after").addEventListener("click", () => turnPage(1));
byId("find").addEventListener("input", (event) => changeList({ find: event.target.value }));
byId("unwell").addEventListener("change", (event) => changeList({ unwell: event.target.checked }));
function openShards(fields) {
  Object.assign(list, {
    find: fields.get("find") ?? "", unwell: fields.has("unwell"), down: fields.has("down"), page: (parseInt(fields.get("page"), 10) || 1) - 1,
    sort: COLUMNS.find(([name]) => name && name === fields.get("sort"))?.[0] ?? "key",
  });
  if (byId("find").value !== list.find) byId("find").value = list.find;
  byId("unwell").checked = list.unwell;
}
onChange(() => { if (view.name === "shards" && cluster.beat) showList(); });

/* Edits, creates and deletes keys. It requires --dashboard-writes, and uses compare-and-set, so concurrent writes are never lost.
   A draft is { keyspace, key, revision, form, layout, text, sent }. For a new key, `key` is "" and `name` is what was typed.
   `sent` is the id of a save whose outcome is not known yet. Until it is, the draft cannot change.
   Invariant: a value is edited only in a form that gives back its bytes. */
const draftId = (keyspace, key) => JSON.stringify(["key", keyspace, key]);
const editor = { id: "", draft: null, notice: "" };

function withValue(draft, value, form) {
  const layout = layoutOf(value);
  return Object.assign(draft, { form, layout, text: FORMS[form].write(value, layout) });
}
const valueOf = ({ form, text, layout }) => FORMS[form].read(text, layout);

function startEditing() {
  const { keyspace, key, record } = chosen, forms = formsOf(record.value), form = forms.includes(chosen.form) ? chosen.form : forms[0];
  chosen.notice = "";
  keepDraft(draftId(keyspace, key), withValue({ keyspace, key, revision: record.mod_revision }, record.value, form));
  showEditor();
}

function reportEdit(draft, notice) {
  if (editor.draft === draft) editor.notice = notice;
  changed();
}

function changeForm(draft, form) {
  try {
    const value = valueOf(draft);
    if (!formsOf(value).includes(form)) throw new Error("Plain text would change these bytes.");
    keepDraft(editor.id, withValue(draft, value, form));
    byId("edit-value").value = draft.text;
    editor.notice = "";
  } catch (error) {
    editor.notice = error.message;
  }
  showEditor();
  byId("edit-value").focus();
}

function stopEditing() {
  keepDraft(editor.id);
  goTo(keysAddress({ new: "" }), { replace: true });
}

/* -- writes -- */

function casRequest(keyspace, key, fields) {
  return { path: `/v1/batch/${encodeURIComponent(keyspace)}`, body: JSON.stringify({ operations: [{ op: "cas", key_base64: btoa(key), ...fields }] }) };
}

function conflictText(draft, { current }, doubted) {
  if (doubted) return "The key has changed. Its history shows whether your save was applied before that.";
  if (!draft.key) return "This key already exists.";
  return `Nothing was saved: the key ${current ? "changed" : "was deleted"} after you loaded it. Cancel to see it as it is now.`;
}

async function save(id, draft) {
  const report = (notice) => reportEdit(draft, notice), { keyspace } = draft, key = draft.key || unescaped(draft.name), doubted = Boolean(draft.sent);
  let value;
  try {
    value = valueOf(draft);
  } catch (error) {
    return report(error.message);
  }
  draft.sent ??= randomId();
  keepDraft(id, draft);
  const request = casRequest(keyspace, key, { value_base64: btoa(value), revision: draft.revision, keep_ttl: Boolean(draft.key) });
  const { answer, refusal } = await write({ ...request, id: draft.sent, doubted }, report);
  // Without an answer, the key itself may show the save. A late check also conflicts with it, once the node has forgotten the id.
  const record = refusal && !doubted ? null : await readKey({ keyspace, key }, { keysOnly: false }).catch(() => null);
  const saved = answer || (record?.value === value && record.mod_revision !== draft.revision);
  if (!saved && !refusal) return report("");
  if (!saved) {
    draft.sent = null;
    keepDraft(id, draft);
    return report(refusal.code === "CONFLICT" ? conflictText(draft, refusal, doubted) : `Nothing was saved: ${refusal.message}.`);
  }
  keepDraft(id);
  if (view.name === "keys" && editor.draft === draft) {
    openKey(key, { replace: true });
    chosen.notice = "Saved.";
  }
  if (record) takeChange(keyspace, record);
}

/* Deletes only the revision that was shown when the user was asked. */
async function remove(one) {
  const { keyspace, key, record } = one, report = (notice) => { one.notice = notice; changed(); };
  if (!(await confirmed("Delete", keyText(key), keyspace))) return;
  const { answer, refusal } = await write({ ...casRequest(keyspace, key, { revision: record.mod_revision }), id: randomId() }, report);
  if (answer) takeChange(keyspace, { type: "delete", key, mod_revision: answer.revision });
  if (refusal) report(`Nothing was deleted: ${refusal.code === "CONFLICT" ? "the key has changed" : refusal.message}.`);
  else report(answer ? "" : "No answer, so the outcome is unknown. The key is shown as it is once the node answers.");
}

/* -- the form -- */

function shownDraft() {
  const { keyspace, new: isNew } = browser.fields, id = keyspace && (isNew || chosen) ? draftId(keyspace, chosen?.key ?? "") : "";
  if (!id || !isNew || drafts.has(id)) return [id, drafts.get(id) ?? null];
  // An empty form is no draft until something is typed.
  return [id, editor.id === id ? editor.draft : withValue({ keyspace, key: "", name: keyText(ancestors().at(-1)), revision: 0 }, "", "text")];
}

function showDrafts() {
  const others = [...drafts].filter(([id, draft]) => id !== editor.id && draft.form).map(([, { keyspace, key }]) => [keyspace, keyText(key)]);
  fill(byId("drafts"), JSON.stringify(others), () => others.map(([keyspace, key]) => el("button", {
    type: "button", class: "pill warning",
    click: () => goTo(keysAddress({ ...(keyspace !== browser.fields.keyspace && { ...WHOLE_KEYSPACE, prefix: keyText(topOf(keyspace)) }), keyspace, key, new: key ? "" : "1" })),
  }, `Unsaved in ${keyspace}: ${key || "a new key"}`)));
}

function showEditor() {
  const [id, draft] = shownDraft(), opened = draft && draft !== editor.draft;
  Object.assign(editor, { id, draft }, opened && { notice: "" });
  byId("editor").hidden = !draft;
  byId("viewer").hidden = Boolean(draft);
  showDrafts();
  if (!draft) return;
  const name = byId("edit-key"), area = byId("edit-value"), busy = acting.has(id), unknown = draft.sent && !busy;
  name.hidden = name.disabled = Boolean(draft.key);
  name.readOnly = area.readOnly = busy || Boolean(draft.sent);
  byId("edit-cancel").disabled = busy;
  setText(byId("edit-title"), draft.key ? keyText(draft.key) : "New key");
  setText(byId("edit-keyspace"), `keyspace ${draft.keyspace}`);
  setText(byId("edit-rule"), { text: layoutText(draft.layout), escaped: "\\xHH is one byte, such as \\x0d for CR", hex: "two digits for each byte" }[draft.form]);
  fill(byId("edit-forms"), `${id} ${draft.form}`, () => formButtons(Object.keys(FORMS), draft.form, (form) => changeForm(editor.draft, form)));
  setText(byId("edit-save"), unknown ? "Check again" : "Save");
  setText(byId("edit-feedback"), unknown ? "No answer, so the outcome is unknown. Checking again saves the value at most once." : editor.notice);
  if (!opened) return;
  [name.value, area.value] = [draft.name ?? "", draft.text];
  (draft.key ? area : name).focus();
}

byId("edit").addEventListener("click", startEditing);
byId("delete").addEventListener("click", () => act(editor.id, () => remove(chosen)));
byId("edit-cancel").addEventListener("click", stopEditing);
byId("editor").addEventListener("input", () => keepDraft(editor.id, Object.assign(editor.draft, { name: byId("edit-key").value, text: byId("edit-value").value })));
byId("editor").addEventListener("submit", (event) => {
  event.preventDefault();
  act(editor.id, () => save(editor.id, editor.draft));
});
